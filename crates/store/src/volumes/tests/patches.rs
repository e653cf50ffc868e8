//! A patched scan equals a whole one of the frozen files, or there is none.

use super::*;

impl Folder {
    /// Only the folders are suspects, so every file is one that has long been unchanged.
    fn patched(&self, before_freeze: &str, after_freeze: &str) -> (Option<Listing>, Listing) {
        let mut last = self.volume.scan(&Scan::default(), Writers::Running).unwrap();
        while last.stamps.values().any(|stamp| !stamp.is_reliable) {
            last = self.volume.scan(&last, Writers::Running).unwrap();
        }
        let folders = last.listing.files.values().filter(|file| file.mode & nix::libc::S_IFMT == nix::libc::S_IFDIR);
        let suspects = folders.map(|folder| folder.path.clone()).collect();
        self.run(before_freeze);
        let (patch, frozen) = (self.volume.patch(&last, suspects, u64::MAX), self.listing());
        self.run(after_freeze);
        (patch.ok().and_then(|patch| self.volume.patched(&last, patch).unwrap()).map(|scan| scan.listing), frozen)
    }
}

#[test]
fn a_patch_has_the_files_that_were_made_replaced_and_removed() {
    let folder = Folder::after("mkdir -p a/b gone; touch a/b/old a/kept gone/file");
    let (patched, frozen) =
        folder.patched("echo 1 > new; mv new a/b/old; mkdir c; seq 9 > c/d; rm -r gone", "rm -r c a/b");
    assert_eq!(patched, Some(frozen));
}

#[test]
fn a_change_of_a_file_that_was_not_looked_at_spoils_the_patch() {
    assert_eq!(Folder::after("echo 1 > old").patched("echo 2 > old", "").0, None);
}

#[test]
fn the_suspects_are_the_folders_and_the_files_that_have_changed_last() {
    let folder = Folder::after("mkdir a; seq 1000 | xargs touch; until [ db -nt 1000 ]; do touch db; done");
    let mut scan = folder.volume.scan(&Scan::default(), Writers::Gone).unwrap();
    scan.stamps.values_mut().for_each(|stamp| stamp.is_reliable = true);
    let suspects = scan.suspects();
    assert!(suspects.len() < 300 && ["data", "data/a", "data/db"].iter().all(|it| suspects.contains(&(*it).into())));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_patch_is_never_wrong(edits in prop::array::uniform3(prop::collection::vec(edit(), 0..5))) {
        let [first, before_freeze, after_freeze] = edits.map(|edits| edits.join("\n"));
        let (patched, frozen) = Folder::after(&first).patched(&before_freeze, &after_freeze);
        prop_assert!(patched.is_none_or(|patched| patched == frozen));
    }
}
