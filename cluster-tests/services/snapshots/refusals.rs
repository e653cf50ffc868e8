//! What may overwrite a volume has its snapshot, or is refused unless it is forced.

use std::fs;

use super::{DEPLOY, FAILS, Site};
use crate::support::disk::Disk;
use crate::support::{Place, Plan, expect_words, until};

/// Makes a version that sets the count to 3 at its start, without a trial.
const UPDATE: &str = "embermesh action update web --env COUNT=xxx";

impl Site {
    /// Prepares for [`UPDATE`].
    fn deploy_migration(&self) {
        self.types("embermesh deploy web --run 'printf ${COUNT:-x} > $EMBERMESH_VOLUME/count; exec python3 server.py'");
    }

    /// A disk of 8 MB has no room for a snapshot of them.
    fn add_photos(&self) {
        self.types(&format!("head -c 5000000 /dev/urandom > {:?}", self.count_file().with_file_name("photos")));
    }

    fn causes(&self) -> Vec<String> {
        self.snapshots().iter().map(|snapshot| snapshot["cause"].as_str().unwrap().to_owned()).collect()
    }
}

#[test]
#[ignore = "needs root and Python"]
fn without_room_for_a_snapshot_nothing_gets_the_files_and_the_old_container_serves_on() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(2));
    site.deploy("--env GREETING=old");
    site.add_photos();
    let instance = site.about(1, "/")["instance"].clone();
    for line in [
        FAILS,
        "embermesh deploy web --release 'rm $EMBERMESH_VOLUME/count'",
        "embermesh action update web --env GREETING=new",
        "embermesh action rollback web",
    ] {
        let said = site.user.types(4, &format!("{line} --api {}", site.mesh[2].settings.api));
        expect_words(&said, &["has not run", "on node n1, there is no room", "--force"]);
    }
    assert_eq!(site.about(1, "/")["instance"], instance);
    let restore = format!("embermesh volume restore web {} --yes", site.snapshots()[0]["id"]);
    for line in [restore.as_str(), "tar -C web -c . | embermesh volume fill web - --yes"] {
        expect_words(&site.user.types(4, line), &["keeps its files", "no room", "--force"]);
    }
    site.types("embermesh volume resize web 20GiB");
    assert_eq!(site.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs root and Python"]
fn with_force_each_change_goes_on_without_its_snapshot_and_says_so() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(2));
    let api = format!("--api {}", site.mesh[2].settings.api);
    site.add_photos();
    let said = site.deploy(&format!("--env GREETING=new --force {api}"));
    expect_words(&said, &["no snapshot from before this deployment", "no room"]);
    site.types(&format!("embermesh action rollback web --force {api}"));
    assert_eq!(site.about(1, "/count"), 2);
    expect_words(&site.types(&format!("! {FAILS} --force")), &["has written to its volume stays", "no room"]);
    let said = site.types("printf xxxx > count; tar -c count | embermesh volume fill web - --yes --force");
    expect_words(&said, &["can't be undone"]);
    assert_eq!(site.about(1, "/count"), 5);
    site.add_photos();
    let restore = format!("embermesh volume restore web {} --yes --force", site.snapshots()[0]["id"]);
    expect_words(&site.types(&restore), &["can't be undone"]);
    assert_eq!(site.about(1, "/count"), 1);
}

#[test]
#[ignore = "needs root and Python"]
fn a_version_without_a_trial_does_not_start_if_the_room_has_gone_since_its_update() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(1));
    site.deploy_migration();
    site.types(UPDATE);
    site.add_photos();
    assert_ne!(site.status(1, "/"), "200");
    site.await_log("web", "can't be kept as a snapshot");
    assert_eq!(fs::read(site.count_file()).unwrap(), b"x");
    site.types("embermesh deploy web --force");
    until("it serves", || site.status(1, "/") == "200");
    assert_eq!(site.about(1, "/count"), 4);
}

#[test]
#[ignore = "needs root and Python"]
fn a_small_snapshot_is_made_within_the_margin_of_the_disk() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "64m");
    let site = Site::on_small_disk(&disk, Plan::nodes(1));
    fs::write(disk.path().join("ballast"), vec![1; 58 << 20]).unwrap();
    expect_words(&site.types(&format!("! {FAILS}")), &["its volume is as it was"]);
    assert_eq!(site.about(1, "/count"), 2);
    assert_eq!(site.causes(), ["deployment", "failed deployment", "undo"]);
}

#[test]
#[ignore = "needs root and Python"]
fn changes_that_no_snapshot_can_keep_are_undone_after_a_release_command_and_stay_after_a_server() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "8m");
    let site = Site::on_small_disk(&disk, Plan::nodes(1));
    let photos = site.count_file().with_file_name("photos");
    let fails = "'head -c 5000000 /dev/urandom > $EMBERMESH_VOLUME/photos; exit 1'";
    let said = site.user.types(1, &format!("embermesh deploy web --release {fails}"));
    expect_words(&said, &["its volume is as it was (no snapshot has"]);
    assert!(!photos.exists());
    let said = site.user.types(1, &format!("embermesh deploy web --run {fails}"));
    expect_words(&said, &["has written to its volume stays", "no room", "embermesh volume restore web"]);
    assert!(photos.exists());
}

#[test]
#[ignore = "needs Python"]
fn a_restart_of_a_version_that_has_not_had_the_files_gets_a_snapshot() {
    let site = Site::with_volume(Plan::nodes(1));
    site.deploy_migration();
    site.types(&format!("{UPDATE} && embermesh action restart web"));
    assert_eq!(site.about(1, "/count"), 4);
    assert_eq!(site.snapshots()[2]["bytes"], 1);
}

#[test]
#[ignore = "needs Python"]
fn a_new_secret_and_a_command_in_a_fresh_container_get_snapshots() {
    let site = Site::start(Plan::nodes(1));
    site.types(&format!("echo old | embermesh secret set GREETING; {DEPLOY} --volume --secret GREETING"));
    assert_eq!(site.about(1, "/count"), 1);
    site.types("echo new | embermesh secret set GREETING");
    assert_eq!(site.about(1, "/count"), 2);
    site.types("embermesh exec web --fresh -- sh -c 'rm $EMBERMESH_VOLUME/count'");
    assert_eq!(site.about(1, "/count"), 1);
    assert_eq!(site.causes(), ["deployment", "deployment", "command"]);
    assert_eq!(Vec::from_iter(site.snapshots().iter().map(|it| it["bytes"].clone())), [0, 1, 2]);
}
