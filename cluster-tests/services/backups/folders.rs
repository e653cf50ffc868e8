//! A folder of backups stays usable: on a bad, full or missing disk, and when other meshes write to it.

use std::fs;

use super::{BACKUP, Site};
use crate::support::disk::Disk;
use crate::support::{Plan, expect_words};

impl Site {
    /// The numbers of the backups in that folder.
    fn backups_in(&self, folder: &str) -> Vec<u32> {
        let names = self.types(&format!("ls {folder}/backups"));
        names.lines().map(|name| name[..6].parse().unwrap()).collect()
    }

    fn doctor_says(&self, words: &str) {
        expect_words(&self.types("embermesh doctor | grep ' backup '"), &[words]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_backup_builds_on_no_damaged_piece_and_doctor_warns_until_then() {
    let site = Site::with_volume(Plan::nodes(1));
    site.types(&format!("head -c 300000 /dev/urandom > {:?}", site.count_file().with_file_name("photo")));
    let check = format!("{} --check", site.restore_of(&site, "saved"));
    site.back_up();
    // In a file of the volume, and then in the pack's table.
    for place in ["150000", "$(($(stat -c %s $pack) - 30))"] {
        site.types(&format!(
            "pack=$(ls -S saved/packs/* | head -1); printf damage | dd of=$pack bs=1 seek={place} conv=notrunc"
        ));
        site.user.types(1, &check);
        site.doctor_says("the check of the last backup failed");
        expect_words(&site.types(BACKUP), &["was damaged"]);
        site.types(&check);
        site.doctor_says("the last backup is");
    }
    assert!(!site.types(BACKUP).contains("damaged"));
}

#[test]
fn a_folder_that_has_vanished_is_begun_anew_only_on_request() {
    let site = Site::start(Plan::nodes(1));
    site.types(&format!("{BACKUP}; mv saved unmounted; mv password kept"));
    expect_words(&site.user.types(4, BACKUP), &["mount its disk", "--new-folder"]);
    site.types("[ ! -e saved ] && [ ! -e password ]; mv kept password");
    expect_words(&site.types("embermesh backup other --password-file password"), &["is a new folder"]);
    site.doctor_says("the last backup failed");
    site.types(&format!("{BACKUP} --new-folder"));
    site.doctor_says("the last backup is");
}

#[test]
fn a_folder_takes_only_the_backups_of_its_mesh_and_of_one_that_takes_its_place() {
    let (old, new) = (Site::start(Plan::nodes(1)), Site::of_other_name());
    old.types(&format!("embermesh action create f builtin:echo; {BACKUP}; {BACKUP}"));
    new.types("embermesh action create f builtin:echo");
    let of_new = format!("{BACKUP} --api {}", new.mesh[1].settings.api);
    expect_words(&old.user.types(4, &of_new), &["another mesh"]);
    new.types(&new.restore_of(&old, "saved"));
    old.types(&format!("for it in 3 4 5 6; do {of_new} || exit; done"));
    let kept = old.backups_in("saved");
    assert!(kept.starts_with(&[1, 2]) && kept.ends_with(&[4, 5, 6]), "{kept:?}");
    // So the restore was a rehearsal.
    old.types(BACKUP);
    expect_words(&old.user.types(4, &of_new), &["still uses it"]);
}

#[test]
#[ignore = "needs root and Python"]
fn a_full_disk_gives_up_older_backups_only_if_the_next_one_then_fits() {
    let site = Site::with_volume(Plan::nodes(1));
    let disk = Disk::in_memory(&site.mesh.place, "5m");
    let folder = disk.path().display().to_string();
    let backup_of = |bytes: u32| {
        let photo = site.count_file().with_file_name("photo");
        format!("head -c {bytes} /dev/urandom > {photo:?}; embermesh backup {folder} --password-file password")
    };
    site.types(&backup_of(2_000_000));
    site.types(&backup_of(2_000_000));
    expect_words(&site.user.types(1, &backup_of(9_000_000)), &["its disk is full", "so they stay"]);
    assert_eq!(site.backups_in(&folder), [1, 2]);
    for number in 3..=4 {
        expect_words(&site.types(&backup_of(2_000_000)), &["made room"]);
        assert_eq!(site.backups_in(&folder), [number - 1, number]);
    }
    site.types(&format!(
        "for it in {folder}/backups/*; do embermesh restore $it --password-file password --check || exit; done"
    ));
}

#[test]
fn a_password_may_come_from_standard_input_and_be_saved_in_any_form() {
    let site = Site::start(Plan::nodes(1));
    expect_words(&site.user.types(1, "embermesh backup saved --password-file -"), &["has no password"]);
    site.types("printf 'Gru\u{308}n\\nzwei' | embermesh backup saved --password-file - && [ ! -e ./- ]");
    let text = "\u{feff}Gr\u{fc}n\r\nzwei\r\n";
    fs::write(site.user.home.join("password"), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    site.types(&format!("{BACKUP} && embermesh restore saved --check --password-file - < password"));
}
