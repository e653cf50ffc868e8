#![allow(clippy::unwrap_used)]

use std::assert_matches;

use clap::CommandFactory;
use clap::error::ErrorKind;
use embermesh_node::config::ByteSize;

use super::*;

/// Words are separated by one space; `·` stands for one in a word.
fn parse(line: &str) -> Result<Cli, clap::Error> {
    read(line).map(|(cli, _)| cli)
}

fn read(line: &str) -> Result<(Cli, Option<String>), clap::Error> {
    Cli::read(std::iter::once("embermesh").chain(line.split(' ')).map(|word| word.replace('·', " ").into()))
}

fn operator(line: &str) -> OperatorCommand {
    match parse(line).unwrap().command {
        Command::Operator(command) => command,
        other => panic!("{line} is {other:?}"),
    }
}

#[test]
fn the_definition_has_no_contradictions() {
    Cli::command().debug_assert();
}

#[test]
fn the_agents_api_is_an_address_and_the_operators_a_url() {
    let cli = parse("agent --node-id n1 --api 127.0.0.1:4000 --join a:1 --join b:2 --memory 4GiB").unwrap();
    let Command::Agent(agent) = cli.command else { panic!("no agent") };
    assert_eq!(agent.api.as_deref(), Some("127.0.0.1:4000"));
    assert_eq!(agent.join, ["a:1", "b:2"]);
    assert_eq!(agent.memory, Some(ByteSize::mib(4_096)));
    assert!(parse("agent --api http://127.0.0.1:4000").is_err());

    for line in ["--api http://h:1 members", "members --api http://h:1"] {
        assert_eq!(parse(line).unwrap().target.api.as_deref(), Some("http://h:1"), "{line}");
    }
}

#[test]
fn an_agent_without_options_leaves_all_of_them_to_its_configuration() {
    let Command::Agent(agent) = parse("agent").unwrap().command else { panic!("no agent") };
    let AgentArgs {
        node_id,
        data_dir,
        mesh,
        api,
        ingress,
        acme,
        join,
        advertise,
        engine,
        memory,
        threads,
        config,
        cluster,
        insecure,
        secured,
        enable_fault_injection,
        fault_seed,
        until_stdin_closes,
        new_session,
        history,
        log_format,
        label,
        dedicated,
        policies: _,
    } = agent;
    assert_eq!((ingress, acme), (None, None));
    assert!(label.is_empty() && dedicated.is_none());
    assert!(node_id.is_none() && data_dir.is_none() && mesh.is_none() && api.is_none() && join.is_empty());
    assert!(advertise.is_none() && engine.is_none() && memory.is_none() && config.is_none());
    assert!(history.is_none() && cluster.is_none() && !insecure && !until_stdin_closes && log_format.is_none());
    assert!(!enable_fault_injection && fault_seed.is_none() && threads.is_none() && !new_session && !secured);
}

#[test]
fn the_output_format_may_stand_before_or_after_the_command() {
    assert_eq!(parse("members").unwrap().target.format, Format::Table);
    assert_eq!(parse("-o json members").unwrap().target.format, Format::Json);
    assert_eq!(parse("activation list -o JSON").unwrap().target.format, Format::Json);
}

#[test]
fn a_parameter_is_a_key_and_a_value_or_both_in_one_word() {
    for (line, param) in [
        ("invoke hello -p n -5 -p name Ada --result", &["n", "-5", "name", "Ada"][..]),
        ("invoke hello --result -p text -·item -p sep --", &["text", "-·item", "sep", "--"]),
        ("invoke hello -p name=Ada --result", &["name", "Ada"]),
        (
            "invoke hello -p name=Ada -p n=-5 --param=a=b=c -pd=1 --result",
            &["name", "Ada", "n", "-5", "a", "b=c", "d", "1"],
        ),
        ("invoke hello -rp name=Ada", &["name", "Ada"]),
        ("invoke hello -rp name Ada", &["name", "Ada"]),
        ("invoke -p name=Ada hello -r", &["name", "Ada"]),
        ("invoke -r -p name=Ada -- hello", &["name", "Ada"]),
        ("invoke hello -r -p flag --no-such-option", &["flag", "--no-such-option"]),
        ("invoke hello -r -p flag=--result -p empty= -p none ", &["flag", "--result", "empty", "", "none", ""]),
        ("--api http://h:1 invoke hello -r -p a=1", &["a", "1"]),
    ] {
        let (cli, remark) = read(line).unwrap();
        let Command::Operator(OperatorCommand::Invoke(invoke)) = cli.command else { panic!("no invoke") };
        assert_eq!(invoke.params.param, param.iter().map(|word| word.replace('·', " ")).collect::<Vec<_>>(), "{line}");
        assert!(invoke.result && invoke.name.name == "hello" && remark.is_none(), "{line}");
    }
}

#[test]
fn a_word_after_a_pair_is_the_commands_where_it_has_a_place_and_else_the_value_as_is_told() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("hello.py");
    std::fs::write(&file, "").unwrap();
    let file = file.to_str().unwrap();
    let settings = |line: &str| {
        let (cli, remark) = read(line).unwrap();
        let Command::Operator(OperatorCommand::Action(command)) = cli.command else { panic!("no action") };
        let (file, settings) = match command {
            ActionCommand::Create(create) => (create.file, create.settings),
            ActionCommand::Update(update) => (update.file, update.settings),
            other => panic!("{other:?}"),
        };
        (file, settings.metadata.param, remark.is_some())
    };
    let pair = |key: &str, value: &str| vec![key.to_owned(), value.to_owned()];
    let left = (Some(file.to_owned()), pair("a", "b"), false);
    assert_eq!(settings(&format!("action create -p a=b hello {file}")), left);
    assert_eq!(settings(&format!("action create hello -p a=b {file}")), left);
    assert_eq!(settings(&format!("action update hello -p a=b {file}")), left);
    assert_eq!(settings("action update hello -p a=b c"), (None, pair("a=b", "c"), true));
    assert_eq!(settings("action create hello x.py -p a=b c"), (Some("x.py".to_owned()), pair("a=b", "c"), true));
    let (cli, remark) = read("invoke hello -p a=b c").unwrap();
    let Command::Operator(OperatorCommand::Invoke(invoke)) = cli.command else { panic!("no invoke") };
    assert!(invoke.params.param == ["a=b", "c"] && remark.unwrap().contains("`a=b`"));
    let two = read("invoke hello -p a=1 b=2").unwrap_err().to_string();
    assert!(two.contains("`a=1` and `b=2` need one each"), "{two}");
}

#[test]
fn a_parameter_without_a_value_is_refused_with_what_to_type() {
    for (line, words) in [
        ("invoke hello -p", "KEY=VALUE"),
        ("invoke hello -p n", "write n=VALUE"),
        ("invoke hello --param=n 5", "write n=VALUE"),
        ("invoke hello -p name --result", "`--result` is an option"),
        ("invoke hello -p name -r", "`-r` is an option"),
        ("invoke hello -p --result", "`--result` is an option"),
        ("invoke hello -p name -ojson", "`-ojson` is an option"),
        ("action create hello f.py -a idempotent --memory=512", "`--memory=512` is an option"),
        ("invoke hello -p {\"a\":\"b=c\"}", "--param-file"),
    ] {
        let error = parse(line).unwrap_err();
        assert_eq!((error.kind(), error.exit_code()), (ErrorKind::WrongNumberOfValues, 2), "{line}");
        assert!(error.to_string().contains(words), "{line}: {error}");
    }
    let latin_1 = std::os::unix::ffi::OsStringExt::from_vec(b"name=Zo\xeb".to_vec());
    let error = Cli::read(["embermesh", "invoke", "hello", "-p"].map(OsString::from).into_iter().chain([latin_1]));
    assert!(error.unwrap_err().to_string().contains("not UTF-8"));
    assert_eq!(parse("invoke hello -p name=Ada --resutl").unwrap_err().kind(), ErrorKind::UnknownArgument);
    assert_eq!(parse("invoke hello -p name=Ada big world").unwrap_err().kind(), ErrorKind::UnknownArgument);
}

#[test]
fn an_asynchronous_call_has_no_result_to_print() {
    let OperatorCommand::Invoke(invoke) = operator("invoke hello --async") else { panic!("no invoke") };
    assert!(invoke.no_wait);
    assert_eq!(parse("invoke hello --async --result").unwrap_err().kind(), ErrorKind::ArgumentConflict);
    assert_eq!(parse("invoke hello --async --deadline 1s").unwrap_err().kind(), ErrorKind::ArgumentConflict);
}

#[test]
fn an_actions_settings_are_optional_and_typed() {
    let OperatorCommand::Action(ActionCommand::Create(create)) = operator(
        "action create hello hello.py --kind python:3 --concurrency 8 --memory 512 --timeout 100 --param a 1 \
         --annotation idempotent true --main f",
    ) else {
        panic!("no create")
    };
    assert_eq!((create.settings.concurrency, create.settings.memory), (Some(8), Some(512)));
    assert_eq!(create.settings.metadata.annotation, ["idempotent", "true"]);
    let OperatorCommand::Action(ActionCommand::Update(update)) = operator("action update hello --memory 256") else {
        panic!("no update")
    };
    assert!(update.file.is_none());
    assert!(parse("action create hello").is_err() && parse("action create hello f.py --concurrency 0").is_err());
}

#[test]
fn usage_errors_exit_with_2() {
    for line in [
        "nonsense",
        "members --nonsense",
        "veto",
        "activation get xyz",
        "remove xyz",
        "veto n1-7-1",
        "release L1",
        "drain --deadline 5",
        "list -o yaml",
    ] {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
    }
}

#[test]
fn a_pause_and_a_removal_can_be_forced() {
    assert_matches!(operator("pause n1-7-1 --force"), OperatorCommand::Pause(IntentArgs { force: true, .. }));
    assert_matches!(operator("remove n1-7-1 --force"), OperatorCommand::Remove(IntentArgs { force: true, .. }));
    assert_matches!(operator("remove \"n1-7-1\","), OperatorCommand::Remove(IntentArgs { force: false, .. }));
}

#[test]
fn every_command_has_a_line_of_help() {
    fn check(command: &clap::Command) {
        assert!(command.get_about().is_some(), "{} has no help", command.get_name());
        for argument in command.get_arguments() {
            assert!(argument.get_help().is_some(), "{} {} has no help", command.get_name(), argument.get_id());
        }
        command.get_subcommands().for_each(check);
    }
    check(&Cli::command());
}
