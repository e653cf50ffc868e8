//! An undo keeps what it replaces, and takes back no work that others may rely on.

use std::fs;

use super::{DEPLOY, FAILS, Site};
use crate::services::tcp::TALKER;
use crate::support::{Plan, expect_words, until};

/// Finishes a job, which adds to the count, and fails.
const WORKS: &str = "printf x >> $EMBERMESH_VOLUME/count; exit 1";
const ASKS_SERVER: &str = "curl -fsS $EMBERMESH_SERVICES/queue/";
const ASKS_DATABASE: &str = r#"python3 -c "import socket; socket.create_connection((\"db.internal\", 7000)).recv(1)""#;

impl Site {
    fn count(&self) -> usize {
        fs::read(self.count_file()).unwrap().len()
    }

    /// Runs the `volume restore` that the message names.
    fn follow(&self, said: &str) {
        let command = said.split('`').find(|part| part.starts_with("embermesh volume restore")).expect(said);
        self.types(&format!("{command} --yes"));
    }
}

#[test]
#[ignore = "needs Python"]
fn the_files_that_an_undo_has_replaced_can_be_restored_after_further_failures() {
    let site = Site::with_volume(Plan::nodes(1));
    let said = site.types(&format!("! {FAILS}"));
    let replaced = site.snapshots().pop().unwrap()["id"].clone();
    expect_words(&said, &[&format!("the snapshot {replaced} has what it had written"), "elsewhere"]);
    for _ in 0..3 {
        site.types(&format!("! embermesh deploy web --run '{WORKS}'"));
    }
    until("the oldest snapshots of failed deployments have gone", || site.snapshots().len() == 7);
    expect_words(&site.types("embermesh volume snapshots web"), &["replaced by an undo"]);
    site.types(&format!("embermesh volume restore web {replaced} --yes"));
    assert!(site.count() > 100);
}

#[test]
#[ignore = "needs Python"]
fn the_failed_trial_of_a_program_that_fetches_its_own_work_keeps_its_writes_and_names_the_way_back() {
    let site = Site::with_volume(Plan::nodes(2));
    let api = format!("--api {}", site.mesh[2].settings.api);
    site.deploy("--always-on");
    let said = site.user.types(1, &format!("embermesh deploy web --run '{WORKS}' {api}"));
    expect_words(&said, &["has written to its volume stays", "may have finished work"]);
    assert_eq!(site.count(), 2);
    site.follow(&said);
    assert_eq!(site.count(), 1);
}

#[test]
#[ignore = "needs Python"]
fn a_workers_migration_is_undone_unless_the_worker_has_written_after_it() {
    let site = Site::start(Plan::nodes(1));
    let deploy = "embermesh deploy web --worker --volume --release 'printf m >> $EMBERMESH_VOLUME/count; sleep 0.1; exit $STATUS'";
    site.types(&format!("{deploy} --env STATUS=0 --run 'sleep 999'"));
    for (options, count) in
        [("STATUS=1 --run 'sleep 999'", 1), ("STATUS=0 --run 'exit 1'", 1), (&format!("STATUS=0 --run '{WORKS}'"), 3)]
    {
        site.user.types(1, &format!("{deploy} --env {options}"));
        assert_eq!(site.count(), count, "{options}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_server_that_has_reached_another_service_keeps_its_writes_and_a_release_command_does_not() {
    let site = Site::with_volume(Plan::nodes(1));
    site.user.saves("db/talker.py", TALKER);
    site.types(&format!("{DEPLOY} --name queue; embermesh deploy db --tcp --port 7000 --run 'exec python3 talker.py'"));
    for (asks, count) in [(ASKS_SERVER, 2), (ASKS_DATABASE, 3)] {
        let said = site.user.types(1, &format!("embermesh deploy web --run '{asks} && {WORKS}'"));
        expect_words(&said, &["may have finished work"]);
        let said = site.user.types(1, &format!("embermesh deploy web --release '{asks} && {WORKS}'"));
        expect_words(&said, &["its volume is as it was (the snapshot"]);
        assert_eq!(site.count(), count);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_fill_on_whose_files_a_failing_program_may_have_worked_is_not_undone() {
    let site = Site::with_volume(Plan::nodes(1));
    let run = format!("if [ -e $EMBERMESH_VOLUME/bad ]; then {WORKS}; fi; exec python3 server.py");
    site.types(&format!("embermesh deploy web --always-on --run '{run}'"));
    let said = site.types("touch bad; ! tar -c bad | embermesh volume fill web - --yes");
    expect_words(&said, &["does not start on these files, which stay"]);
    assert!(site.count_file().with_file_name("bad").exists());
    site.follow(&said);
    assert!(!site.count_file().with_file_name("bad").exists());
}
