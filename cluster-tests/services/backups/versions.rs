//! A backup has the code and the files of one version of a service.

use std::fs;
use std::process::Stdio;
use std::thread;

use super::{BACKUP, Site};
use crate::support::user::User;
use crate::support::{Plan, expect_words, until};

/// The release command writes its version, and ends once the volume has no file `hold`.
const MIGRATE: &str = "--volume --require node=n1 --release \
    'cd $EMBERMESH_VOLUME; echo $VERSION > schema; while [ -e hold ]; do sleep 0.05; done'";

impl Site {
    fn versions_of_code_and_files(&self) -> String {
        self.types("embermesh exec web -- sh -c 'echo $VERSION $(cat $EMBERMESH_VOLUME/schema)'").trim().to_owned()
    }
}

#[test]
#[ignore = "needs Python"]
fn a_backup_during_a_migration_has_the_new_code_with_the_new_files() {
    let old = Site::start(Plan::nodes(2));
    old.deploy(&format!("{MIGRATE} --env VERSION=1"));
    let [hold, schema] = ["hold", "schema"].map(|name| old.count_file().with_file_name(name));
    fs::write(&hold, "").unwrap();
    thread::scope(|scope| {
        scope.spawn(|| old.deploy("--env VERSION=2"));
        until("it migrates", || fs::read(&schema).is_ok_and(|schema| schema == b"2\n"));
        let line = format!("{BACKUP} --api {}", old.mesh[2].settings.api);
        let mut backup = old.user.shell(&line).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        until("the backup has begun", || old.mesh[2].get("/mesh/v1/backup").expect(200).to_string().contains("saved"));
        fs::remove_file(&hold).unwrap();
        assert!(backup.wait().unwrap().success());
    });
    let new = Site::of_other_name();
    new.types(&new.restore_of(&old, "saved"));
    assert_eq!(new.versions_of_code_and_files(), "2 2");
}

#[test]
#[ignore = "needs Python"]
fn the_earlier_files_of_a_volume_that_is_away_come_with_their_code() {
    let mut old = Site::start(Plan::nodes(2));
    let backup = format!("{BACKUP} --api {}", old.mesh[2].settings.api);
    old.types("echo hush | embermesh secret set WORD");
    old.deploy(&format!("{MIGRATE} --env VERSION=1 --secret WORD"));
    old.types(&format!("{backup}; echo hush | embermesh secret set OTHER"));
    old.deploy("--env VERSION=2 --secret OTHER");
    old.types("embermesh secret delete WORD");
    old.mesh.agent(1).kill();
    expect_words(&old.user.types(5, &backup), &["with the code of then"]);
    let new = Site::of_other_name();
    expect_words(&new.user.types(1, &format!("{} --check", new.restore_of(&old, "saved"))), &["is incomplete"]);
    new.types(&new.restore_of(&old, "saved"));
    assert_eq!(new.versions_of_code_and_files(), "1 1");
}

#[test]
#[ignore = "needs Python"]
fn a_backup_without_the_files_of_a_service_fails_its_check_and_replaces_no_code() {
    let mut site = Site::start(Plan::nodes(2));
    site.deploy(&format!("{MIGRATE} --env VERSION=1"));
    site.mesh.agent(1).kill();
    site.user.types(5, &format!("{BACKUP} --api {}", site.mesh[2].settings.api));
    site.mesh.agent(1).restart();
    site.user = User::of(&site.mesh);
    site.deploy("--env VERSION=2");
    let restore = site.restore_of(&site, "saved");
    expect_words(&site.user.types(1, &format!("{restore} --check")), &["is incomplete", "The backup lacks it"]);
    site.user.types(1, &format!("{restore} --overwrite"));
    assert_eq!(site.versions_of_code_and_files(), "2 2");
}

#[test]
#[ignore = "needs Python"]
fn a_lost_volume_gets_no_files_of_other_code_unasked() {
    let old = Site::start(Plan::nodes(1));
    old.deploy("--volume");
    old.back_up();
    old.types("embermesh deploy web --run 'exec python3 -u server.py' && embermesh export later");
    let new = Site::of_other_name();
    new.types(&format!("embermesh import {}/later", old.user.home.display()));
    let restore = new.restore_of(&old, "saved");
    expect_words(&new.user.types(1, &restore), &["files of other code"]);
    new.types(&format!("{restore} --overwrite"));
    assert_eq!(new.about(1, "/count"), 1);
}

mod timed {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    #[ignore = "needs Python"]
    fn a_backup_does_not_wait_for_a_deployment_that_is_published() {
        let site = Site::start(Plan::nodes(1));
        site.deploy("--volume --env VERSION=1");
        site.deploy("--env VERSION=2");
        let began = Instant::now();
        site.types(BACKUP);
        assert!(began.elapsed() < Duration::from_secs(20));
    }
}
