#![allow(clippy::unwrap_used)]

use std::fs;

use embermesh_types::stack::{Content, Mount, Restart, Text};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::plan::Source;
use super::*;
use crate::commands::deploy::Pull;

/// A project's folder with these files.
fn folder(files: &[(&str, &str)]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    folder
}

/// `text` is the Compose file as it was written.
fn plan_in(folder: &TempDir, text: &str, mut config: Value) -> Plan {
    config["name"] = "shop".into();

    let source = Source {
        folder: folder.path().to_owned(),
        text: text.to_owned(),
        env_text: String::new(),
        variables: [("PIN".to_owned(), Some("1234".to_owned()))].into(),
    };
    Plan::of(config::parse(config.to_string().as_bytes()).unwrap(), &source).unwrap()
}

fn plan(services: Value) -> Plan {
    plan_in(&folder(&[]), "", json!({"services": services}))
}

fn bound(folder: &TempDir, source: &str, read_only: bool) -> (Mount, Plan) {
    let volume = json!({"type": "bind", "source": folder.path().join(source), "target": "/x/", "read_only": read_only});
    let plan = plan_in(folder, "", json!({"services": {"web": {"volumes": [volume]}}}));
    (plan.stack.members["web"].mounts["/x"].clone(), plan)
}

#[test]
fn what_needs_the_host_or_is_unknown_is_refused_with_its_member_and_its_key() {
    let bind = |source: &str| json!([{"type": "bind", "source": source, "target": "/x"}]);
    for (key, value) in [
        ("privileged", json!(true)),
        ("devices", json!([{"source": "/dev/dri"}])),
        ("network_mode", json!("host")),
        ("pid", json!("host")),
        ("cap_add", json!(["NET_ADMIN"])),
        ("security_opt", json!(["seccomp:unconfined"])),
        ("extra_hosts", json!(["host.docker.internal=host-gateway"])),
        ("ports", json!([{"target": 53, "protocol": "udp"}])),
        ("networks", json!({"default": {"ipv4_address": "10.0.0.2"}})),
        ("sysctls", json!({"kernel.msgmax": "1"})),
        ("volumes", bind("/var/run/docker.sock")),
        ("volumes", bind("/etc/passwd")),
        ("volumes", bind("/")),
        ("of_a_later_compose", json!(1)),
    ] {
        let refusals = plan(json!({"web": {key: value}})).refusals;
        assert!(matches!(&refusals[..], [only] if only.starts_with(&format!("web: {key}: "))), "{key}: {refusals:?}");
    }
}

#[test]
fn a_key_without_an_effect_is_taken_and_one_that_is_ignored_is_named() {
    let keys = json!({"labels": {"a": "b"}, "x-mine": 1, "privileged": false, "cap_drop": ["ALL"], "cap_add": ["chown"], "cpu_shares": 2});
    let plan = plan(json!({"web": keys}));
    assert_eq!((plan.refusals.len(), plan.notes.len()), (0, 1), "{:?} {:?}", plan.refusals, plan.notes);
    let dropped = &plan.stack.members["web"].cap_drop;
    assert!(dropped.contains("SETUID") && !dropped.contains("CHOWN"));
}

#[test]
fn a_value_is_secret_unless_the_file_itself_has_it_and_a_dollar_arrives_single() {
    let text = "MODE: fast\nHOST: ${HOST}\nDB_PASSWORD: written\ncommand: serve --pin ${PIN} $$HOME";
    let environment = json!({"MODE": "fast", "HOST": "pa$$s", "DB_PASSWORD": "written", "UNSET": null});
    let web = json!({"environment": environment, "command": ["serve", "--pin", "1234", "$$HOME"]});
    let web = &plan_in(&folder(&[]), text, json!({"services": {"web": web}})).stack.members["web"];
    let expected = json!({"MODE": "fast", "HOST": {"secret": "pa$s"}, "DB_PASSWORD": {"secret": "written"}});
    assert_eq!(json!(web.environment), expected);
    assert_eq!(json!(web.command), json!(["serve", "--pin", {"secret": "1234"}, "$HOME"]));
}

#[test]
fn without_a_restart_a_server_starts_again_and_a_job_does_not() {
    let after =
        json!({"db": {"condition": "service_healthy"}, "migrate": {"condition": "service_completed_successfully"}});
    let plan =
        plan(json!({"db": {}, "migrate": {}, "seed": {}, "web": {"depends_on": after, "restart": "on-failure:3"}}));
    let restarts = Vec::from_iter(plan.stack.members.values().map(|member| member.restart));
    assert_eq!(restarts, [Restart::OnFailure(None), Restart::No, Restart::No, Restart::OnFailure(Some(3))]);
}

#[test]
fn a_folder_with_a_database_is_kept_and_not_shipped() {
    let folder = folder(&[("pg/global/pg_control", "rows"), ("pg/postgresql.conf", "")]);
    let (mount, plan) = bound(&folder, "pg", false);
    assert_eq!(
        (mount.kept.as_deref(), plan.left_behind()),
        (Some("folders/project/pg"), &["./pg, since `pg_control` is a database".to_owned()][..])
    );
    fs::write(folder.path().join("pg/postgresql.conf"), "more").unwrap();
    assert_eq!(bound(&folder, "pg", false).0, mount);
}

#[test]
fn a_file_is_shipped_under_a_name_that_follows_its_content_and_is_kept_only_if_it_can_be_written() {
    let folder = folder(&[("site.conf", "one")]);
    let (first, _) = bound(&folder, "site.conf", true);
    assert!(matches!(first, Mount { kept: None, content: Content::Shipped(_), read_only: true }));
    assert_eq!(bound(&folder, "site.conf", true).0, first);
    fs::write(folder.path().join("site.conf"), "two").unwrap();
    let (second, _) = bound(&folder, "site.conf", false);
    assert!(second.content != first.content && second.kept.is_some());
    assert!(matches!(bound(&folder, "missing", false).0, Mount { kept: Some(_), content: Content::Nothing, .. }));
}

#[test]
fn the_projects_folder_is_shipped_without_its_databases_and_with_its_env_file_as_a_secret() {
    let folder = folder(&[("app.py", "print()"), ("app.sqlite", "rows"), (".env", "PIN=1234")]);
    let (mount, plan) = bound(&folder, "", false);
    assert_eq!(
        (mount.kept.as_deref(), plan.left_behind()),
        (Some("folders/project"), &["./app.sqlite, which a container seems to have written".to_owned()][..])
    );
    let [(path, file)] = Vec::from_iter(&plan.stack.secret_files)[..] else { panic!("not one secret file") };
    assert!(path.ends_with("/.env") && file.content == Text::Secret { secret: "PIN=1234".to_owned() });
}

#[test]
fn a_secret_may_come_from_a_variable() {
    let config =
        json!({"services": {"web": {"secrets": [{"source": "pin"}]}}, "secrets": {"pin": {"environment": "PIN"}}});
    let stack = plan_in(&folder(&[]), "", config).stack;
    let Content::Shipped(entry) = &stack.members["web"].mounts["/run/secrets/pin"].content else {
        panic!("not shipped")
    };
    assert_eq!(stack.secret_files[entry].content.as_str(), "1234");
}

#[test]
fn all_files_in_a_folder_of_logins_are_secrets() {
    let folder = folder(&[(".aws/credentials", "words")]);
    assert_eq!(bound(&folder, ".aws", true).1.stack.secret_files.len(), 1);
}

#[test]
fn a_folder_beside_the_project_has_the_same_place_in_each_clone() {
    let folder = folder(&[]);
    let volume = json!({"type": "bind", "source": folder.path().with_file_name("no-such-data/db"), "target": "/x"});
    let plan = plan_in(&folder, "${DATA:-../no-such-data}/db:/x", json!({"services": {"db": {"volumes": [volume]}}}));
    assert_eq!(plan.stack.members["db"].mounts["/x"].kept.as_deref(), Some("folders/up1/no-such-data/db"));
}

#[test]
fn the_apps_own_web_port_is_the_main_one() {
    let with = |image: &str, port: u16| json!({"image": image, "ports": [{"target": port}]});
    let services = json!({"a": with("postgres:17", 5000), "b": with("adminer", 8080), "c": with("gitea", 22), "d": with("wiki", 3456)});
    let offers = plan(services).offers;
    assert_eq!(Vec::from_iter(offers.iter().map(|offer| offer.is_web)), [false, true, false, true]);
    assert_eq!(main_among(&offers).unwrap().at.to_string(), "d:3456");
}

#[test]
fn a_service_without_replicas_is_left_out_with_a_note() {
    let plan = plan(json!({"web": {"image": "a"}, "off": {"image": "a", "deploy": {"replicas": 0}}}));
    assert_eq!((plan.stack.names(), plan.notes), ("web".into(), vec!["off: replicas: is 0, so it is left out".into()]));
}

#[test]
fn an_image_is_pulled_as_its_most_eager_member_says() {
    let with = |image: &str, policy: Value| json!({"image": image, "pull_policy": policy});
    let services = [("a", json!("never")), ("b", json!("never")), ("b", json!(null)), ("c", json!("daily"))];
    let services =
        services.into_iter().enumerate().map(|(nth, (image, policy))| (format!("m{nth}"), with(image, policy)));
    let pulls = plan(Value::Object(services.collect())).pulls;
    assert_eq!(Vec::from_iter(pulls.into_values()), [Pull::Never, Pull::Missing, Pull::Always]);
}
