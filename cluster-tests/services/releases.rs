//! Release commands.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use nix::sys::signal::Signal;

use super::{DEPLOY, Site};
use crate::support::{Background, Plan, expect_words, until};

const MIGRATE: &str = r#"--volume --release 'echo "to $VERSION" | tee -a $EMBERMESH_VOLUME/schema; exit ${STATUS:-0}'"#;

impl Site {
    fn schema(&self) -> String {
        self.user.types(0, "embermesh exec web -- sh -c 'cat $EMBERMESH_VOLUME/schema'")
    }
}

#[test]
#[ignore = "needs Python"]
fn a_release_command_runs_once_for_each_deployment_with_the_new_variables_and_the_volume() {
    let site = Site::start(Plan::nodes(2));
    expect_words(&site.deploy(&format!("{MIGRATE} --env VERSION=1 --require node=n2")), &["release: to 1"]);
    let said = site.deploy("--env VERSION=2");
    assert!(said.contains("release: to 2") && !said.contains("to 1"), "{said}");
    site.deploy("");
    site.user.types(0, "embermesh action restart web && embermesh action rollback web");
    assert_eq!(site.schema(), "to 1\nto 2\n");
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_names_the_files_that_end_with_the_container_of_its_release_command() {
    let site = Site::start(Plan::nodes(1));
    let harmless = "touch $EMBERMESH_VOLUME/schema $TMPDIR/scratch migration.log; python3 -m compileall -q .";
    let said = site.deploy(&format!("--volume --release '{harmless}'"));
    assert!(!said.contains("does not get"), "{said}");
    let said = site.deploy("--release 'mkdir static; touch static/a.css; cp -p server.py static'");
    expect_words(&said, &["the server does not get `static/a.css`, `static/server.py`, which"]);
}

#[test]
#[ignore = "needs Python"]
fn after_a_release_that_fails_or_whose_server_fails_the_old_version_has_its_volume_as_it_was() {
    let site = Site::start(Plan::nodes(2));
    site.deploy(&format!("{MIGRATE} --env VERSION=1"));
    for (line, told) in [
        (format!("{DEPLOY} --env VERSION=2 --env STATUS=3"), "Its release command ended with status 3"),
        (format!("{DEPLOY} --release 'echo x > $EMBERMESH_VOLUME/schema; sleep 99' --release-timeout 1s"), "within 1s"),
        ("embermesh deploy web --env VERSION=2 --run 'exit 7'".to_owned(), "release: to 2"),
    ] {
        expect_words(&site.user.types(1, &line), &[told, "its volume is as it was"]);
        assert_eq!(site.schema(), "to 1\n");
    }
}

#[test]
#[ignore = "needs Python"]
fn the_output_shows_while_the_command_runs_and_the_old_version_serves() {
    let site = Site::start(Plan::nodes(2));
    site.deploy("--min-warm 3");
    let gate = site.user.types(0, "pwd").trim().to_owned() + "/gate";
    let release = format!("echo begun >> {gate}.log; echo waiting; until test -e {gate}; do sleep 0.1; done");
    let mut deploy = site.user.shell(&format!("{DEPLOY} --env GREETING=new --release '{release}'"));
    let mut deploy = deploy.stderr(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(deploy.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "release: waiting"));
    assert_eq!(site.about(2, "/")["greeting"], serde_json::Value::Null);
    site.user.saves("gate", "");
    assert!(deploy.wait().unwrap().success());
    assert_eq!(site.about(2, "/")["greeting"], "new");
    assert_eq!(site.user.types(0, "cat gate.log"), "begun\n");
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_through_any_node_is_refused_while_the_command_of_an_interrupted_one_runs() {
    let site = Site::start(Plan::nodes(2));
    let deploy = format!("{DEPLOY} --release 'echo waiting; sleep 999'");
    let interrupted = Background::start(&mut site.user.shell(&format!("exec {deploy} > said 2>&1")));
    until("the command runs", || site.user.types(0, "cat said || true").contains("release: waiting"));
    drop(interrupted);
    for node in [1, 2] {
        let said = site.user.types(4, &format!("{deploy} --api {}", site.mesh[node].settings.api));
        expect_words(&said, &["an earlier deployment is still under way"]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_deployment_that_loses_its_node_or_is_overtaken_says_that_its_release_command_may_have_run() {
    let mut site = Site::start(Plan::nodes(2));
    site.deploy("--require node=n2");
    let gate = site.user.home.join("gate").display().to_string();
    let begin = |site: &Site| {
        site.user.types(0, "rm -f gate said");
        let release = format!("echo waiting; until test -e {gate}; do sleep 0.1; done");
        let deploy = site.user.shell(&format!("exec {DEPLOY} --release '{release}' > said 2>&1")).spawn().unwrap();
        until("the command runs", || site.user.types(0, "cat said || true").contains("release: waiting"));
        deploy
    };
    let mut deploy = begin(&site);
    site.user.types(0, "embermesh action update web --annotation note later; touch gate");
    assert!(!deploy.wait().unwrap().success());
    expect_words(&site.user.types(0, "cat said"), &["changed by somebody else", "release command may have run"]);
    let mut deploy = begin(&site);
    site.mesh.agent(2).kill_and_restart();
    assert!(!deploy.wait().unwrap().success());
    expect_words(&site.user.types(0, "cat said"), &["has no verdict", "release command may have run"]);
}

#[test]
#[ignore = "needs Python"]
fn a_reload_of_the_node_that_leads_or_runs_a_release_waits_for_its_deployment() {
    let site = Site::start(Plan::nodes(2));
    let gate = site.user.home.join("gate").display().to_string();
    let release = format!("echo waiting; until test -e {gate}; do sleep 0.1; done");
    let line = format!("exec {DEPLOY} --require node=n2 --release '{release}' > said 2>&1");
    let mut deploy = site.user.shell(&line).spawn().unwrap();
    until("the command runs", || site.user.types(0, "cat said || true").contains("release: waiting"));
    let epochs = [1, 2].map(|node| (node, site.mesh[node].status()["epoch"].take()));
    for (node, _) in &epochs {
        site.mesh[*node].signal(Signal::SIGUSR2);
        until("the reload waits", || site.mesh[*node].log().contains("the restart waits for a deployment"));
    }
    site.user.saves("gate", "");
    assert!(deploy.wait().unwrap().success(), "{}", site.user.types(0, "cat said"));
    for (node, epoch) in &epochs {
        site.mesh[*node].await_agent_after(epoch);
    }
    site.about(2, "/");
}
