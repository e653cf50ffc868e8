//! One backup has the whole mesh, and one command brings it, or a service, back.

mod folders;
mod targets;
mod versions;

use std::fs;

use serde_json::Value;

use super::Site;
use crate::support::{Plan, Settings, expect_words, until};

const BACKUP: &str = "embermesh backup saved --password-file password";

impl Site {
    /// `web` has a secret, and a count of 1 on the node n1.
    fn with_secret(plan: Plan) -> Self {
        let site = Self::start(plan);
        site.types("echo hush-hush | embermesh secret set WORD");
        site.deploy("--volume --secret GREETING=WORD --require node=n1");
        assert_eq!(site.about(1, "/count"), 1);
        site
    }

    /// The line that restores the backup of `old` at this site's first node.
    fn restore_of(&self, old: &Self, path: &str) -> String {
        let (home, data_dir) = (old.user.home.display(), self.mesh[1].data_dir().display());
        format!("embermesh restore {home}/{path} --password-file {home}/password --data-dir {data_dir}")
    }

    fn back_up(&self) -> Value {
        serde_json::from_str(&self.types(&format!("{BACKUP} -o json 2> notes"))).unwrap()
    }

    fn of_other_name() -> Self {
        Self::start(Plan::nodes(1).each(|node| Settings { id: "other".to_owned(), ..node }))
    }
}

#[test]
#[ignore = "needs Python"]
fn a_backup_brings_code_secrets_and_files_to_a_node_of_another_name() {
    let old = Site::with_secret(Plan::nodes(2));
    old.types("head -c 50000000 /dev/urandom > web/weights");
    old.deploy("");
    expect_words(&old.types("embermesh doctor || true"), &["has volumes, and no backup"]);
    expect_words(&old.types(BACKUP), &["has a new password", "1 entities, 1 secrets and 1 volumes"]);
    expect_words(&old.types("embermesh doctor || true"), &["the last backup is"]);
    old.types("! grep -r hush-hush saved");
    old.about(1, "/count");
    let written = old.back_up()["written_bytes"].as_u64().unwrap();
    assert!(written < 10_000, "the repeat has written {written} bytes");

    let new = Site::of_other_name();
    expect_words(&new.types(&new.restore_of(&old, "saved")), &["no longer requires the node n1", "restored 3,"]);
    assert_eq!((&new.about(1, "/count"), &new.about(1, "/")["greeting"]), (&3.into(), &"hush-hush".into()));
    expect_words(&new.types(&new.restore_of(&old, "saved")), &["keeps its files", "restored 0, unchanged 3"]);
    assert_eq!(new.about(1, "/count"), 4);
}

#[test]
#[ignore = "needs Python"]
fn one_service_comes_back_from_an_older_backup_and_nothing_else_does() {
    let site = Site::with_secret(Plan::nodes(1));
    site.types("embermesh action create other builtin:echo; embermesh schedule create nightly web --every 24h");
    let first = site.back_up()["backup"].as_str().unwrap().to_owned();
    site.about(1, "/count?bytes=9");
    site.back_up();
    site.types("embermesh schedule delete nightly; for it in other web; do embermesh action delete $it; done");
    site.types("embermesh secret delete WORD; embermesh volume delete web --yes");
    site.types(&format!("embermesh action create later builtin:echo; {BACKUP}"));
    expect_words(&site.types(&format!("! {} --service wbe", site.restore_of(&site, "saved"))), &["has no service"]);
    let said = site.types(&format!("{} --service web", site.restore_of(&site, "saved")));
    expect_words(&said, &["from the earlier backup 000002"]);
    assert_eq!(site.about(1, "/count"), 11);
    site.types(&format!("{} --service web --overwrite", site.restore_of(&site, &first)));
    assert_eq!(site.about(1, "/count"), 2);
    assert_eq!(site.snapshots().last().unwrap()["bytes"], 11);
    site.types("embermesh schedule get nightly && ! embermesh action get other");
}

#[test]
#[ignore = "needs Python"]
fn a_volume_that_is_away_fails_the_backup_by_name_which_keeps_its_earlier_files() {
    let mut old = Site::with_secret(Plan::nodes(2));
    let backup = format!("{BACKUP} --api {}", old.mesh[2].settings.api);
    old.types(&backup);
    old.mesh.agent(1).kill();
    expect_words(&old.user.types(5, &backup), &["the volume of", "guest/web was not saved", "The backup has that of"]);
    let new = Site::of_other_name();
    new.types(&new.restore_of(&old, "saved"));
    assert_eq!(new.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn damage_and_a_wrong_password_are_found_before_anything_is_restored() {
    let (old, new) = (Site::with_secret(Plan::nodes(1)), Site::of_other_name());
    old.types(&format!("head -c 100000 /dev/urandom > {:?}", old.count_file().with_file_name("photo")));
    old.types("embermesh action create other builtin:echo");
    old.back_up();
    let restore = new.restore_of(&old, "saved");
    let password = fs::read_to_string(old.user.home.join("password")).unwrap();
    old.user.saves("password", "other");
    expect_words(&new.user.types(1, &restore), &["the password is not"]);
    expect_words(&old.user.types(1, BACKUP), &["the password is not"]);
    old.user.saves("password", &format!("\u{feff}{}\r\n", password.trim()));
    new.types(&format!("{restore} --check"));
    old.types("printf damage | dd of=$(ls saved/packs/*) bs=1 seek=50000 conv=notrunc");
    expect_words(&new.user.types(1, &restore), &["nothing was changed", "guest/web", "saved/packs/", "is damaged"]);
    new.types("! embermesh action get web && ! embermesh secret list | grep WORD");
    expect_words(&new.user.types(1, &format!("{restore} --skip-damaged")), &["is left out", "refused 1"]);
    new.types("! embermesh action get web && embermesh action get other");
    old.types(BACKUP);
    new.types(&restore);
    assert_eq!(new.about(1, "/count"), 2);
}

#[test]
#[ignore = "needs Python"]
fn a_backup_that_is_killed_spoils_no_earlier_one_and_no_later_one() {
    let site = Site::with_secret(Plan::nodes(1));
    site.back_up();
    let count = |folder: &str| fs::read_dir(site.user.home.join("saved").join(folder)).unwrap().count();
    let photos = site.count_file().with_file_name("photos");
    site.types(&format!("head -c 100000000 /dev/urandom > {photos:?}"));
    let mut backup = site.user.shell(&format!("exec {BACKUP}")).spawn().unwrap();
    until("it writes", || count("packs") > 1);
    backup.kill().and_then(|()| backup.wait()).unwrap();
    let check = format!("{} --check", site.restore_of(&site, "saved"));
    site.types(&check);
    fs::remove_file(photos).unwrap();
    (0..4).for_each(|_| drop(site.back_up()));
    site.types(&format!("{check} && [ $(du -sm saved | cut -f 1) = 1 ]"));
}

#[test]
#[ignore = "needs Python"]
fn a_volume_that_had_outgrown_its_size_comes_back_and_a_new_mesh_does_not_push_its_backup_out() {
    let (old, new) = (Site::with_volume(Plan::nodes(1)), Site::of_other_name());
    old.types("embermesh volume resize web 1MiB");
    old.types(&format!("head -c 6000000 /dev/urandom > {:?}", old.count_file().with_file_name("photo")));
    old.back_up();
    let backup = format!("{BACKUP} --api {}", new.mesh[1].settings.api);
    expect_words(&old.user.types(4, &backup), &["this mesh has no apps"]);
    expect_words(&new.types(&new.restore_of(&old, "saved")), &["had outgrown their size", "has the files of"]);
    assert_eq!(new.about(1, "/count"), 2);
}

#[test]
fn a_backup_takes_no_folder_with_other_files_and_keeps_its_password_elsewhere() {
    let site = Site::start(Plan::nodes(1));
    for (line, words) in [
        ("backup web --password-file password", "it has `server.py`"),
        ("backup web", "add --password-file"),
        ("backup saved --password-file saved/password", "would lie in the folder"),
        ("restore web", "add its --password-file"),
        ("restore web --password-file web/server.py", "no folder of `embermesh backup`"),
    ] {
        site.user.saves("password", "word");
        expect_words(&site.types(&format!("! embermesh {line}")), &[words]);
    }
}

#[test]
#[ignore = "needs Python"]
fn an_export_and_a_tar_bring_a_service_back_which_never_starts_without_its_files() {
    let (old, new) = (Site::with_volume(Plan::nodes(1)), Site::of_other_name());
    old.types("embermesh export actions && embermesh volume save web web.tar");
    let home = old.user.home.display();
    expect_words(&new.types(&format!("embermesh import {home}/actions")), &["volume fill"]);
    expect_words(&new.types(&format!("! embermesh volume fill web {home}/actions --yes")), &["is no tar"]);
    assert_eq!(new.status(1, "/count"), "503");
    expect_words(&new.types(&format!("embermesh volume fill web {home}/web.tar --yes")), &["begins anew"]);
    assert_eq!(new.about(1, "/count"), 2);
}
