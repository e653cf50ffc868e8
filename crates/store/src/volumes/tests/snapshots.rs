//! Packs, snapshots and the undo.

use embermesh_core::volume::snapshots::{Cause, Taken, Undo};
use embermesh_host::aead::Aead;

use super::*;

const ROOM: u64 = 1 << 30;

impl Folder {
    fn snapshot(&self, most_bytes: u64) -> io::Result<u64> {
        self.snapshot_in(Room { most_bytes, ..Room::default() })
    }

    fn snapshot_in(&self, room: Room) -> io::Result<u64> {
        let mut snapshots = Snapshots::open(&self.volume, room)?;
        snapshots.catch_up(&self.listing())?;
        snapshots.keep(&self.listing(), Taken { at_ms: 1, cause: Cause::Deployment }, None)
    }

    fn begin_undo(&self, snapshot: u64) -> Undo {
        let undo = Undo { snapshot, tried: "2@n1".to_owned(), published: None, epoch: 1, is_exposed: false };
        self.volume.begin_undo(&undo).unwrap();
        undo
    }

    fn go_back(&self, snapshot: u64) -> io::Result<()> {
        self.begin_undo(snapshot);
        match self.settle(0) {
            UndoOutcome::Undone(_) => Ok(()),
            UndoOutcome::Failed(error) => Err(error),
            UndoOutcome::Kept => panic!("the changes stay"),
        }
    }

    /// The replaced files get that much room.
    fn settle(&self, most_bytes: u64) -> UndoOutcome {
        let undo = self.volume.pending_undo().unwrap().unwrap();
        self.volume.undo(&undo, Room { most_bytes, ..Room::default() }, true, 1, 1).unwrap()
    }

    fn ids(&self) -> Vec<u64> {
        self.volume.kept_snapshots().unwrap().taken().iter().map(|taken| taken.at_ms).collect()
    }

    fn room(&self) -> u64 {
        self.volume.kept_snapshots().unwrap().bytes
    }
}

#[test]
fn an_undo_brings_back_modes_times_links_and_holes() {
    let folder = Folder::after(VARIED);
    let (before, snapshot) = (folder.as_tar(), folder.snapshot(ROOM).unwrap());
    folder.run("rm -rf a out; seq 9 > holes; mkdir out; rmdir empty; touch empty new");
    folder.go_back(snapshot).unwrap();
    assert_eq!((folder.as_tar(), folder.volume.used_mb()), (before, 1));
}

#[test]
fn an_undo_brings_back_a_folder_that_is_lost() {
    let folder = Folder::after("echo old > db");
    let snapshot = folder.snapshot(ROOM).unwrap();
    folder.run("rm -r ../data");
    folder.go_back(snapshot).unwrap();
    assert_eq!(folder.run("cat db"), b"old\n");
}

#[test]
fn an_undo_keeps_the_files_that_it_replaces() {
    let folder = Folder::after("echo old > db");
    folder.begin_undo(folder.snapshot(ROOM).unwrap());
    folder.run("echo new > db");
    let UndoOutcome::Undone(Ok(Some(replaced))) = folder.settle(ROOM) else { panic!("no snapshot has them") };
    assert_eq!(folder.run("cat db"), b"old\n");
    folder.go_back(replaced).unwrap();
    assert_eq!(folder.run("cat db"), b"new\n");
}

#[test]
fn files_that_may_hold_work_stay_if_they_can_not_be_kept_as_a_snapshot() {
    let folder = Folder::after("echo old > db");
    let undo = folder.begin_undo(folder.snapshot(ROOM).unwrap());
    folder.run("echo new > db");
    assert!(matches!(folder.volume.undo(&undo, Room::default(), false, 1, 1).unwrap(), UndoOutcome::Failed(_)));
    assert_eq!((folder.run("cat db"), folder.volume.pending_undo().unwrap()), (b"new\n".to_vec(), None));
}

#[test]
fn an_exposed_trial_keeps_its_changes_if_it_has_written_or_deleted_since() {
    for change in ["echo done >> jobs/1", "rm jobs/1"] {
        let folder = Folder::after("mkdir jobs; touch jobs/1");
        folder.begin_undo(folder.snapshot(ROOM).unwrap());
        folder.volume.expose_trial().unwrap();
        folder.run(change);
        let changed = folder.as_tar();
        assert!(matches!(folder.settle(ROOM), UndoOutcome::Kept), "{change}");
        assert_eq!((folder.as_tar(), folder.volume.pending_undo().unwrap()), (changed, None));
    }
}

#[test]
fn a_migration_is_undone_if_the_trial_has_written_nothing_since_it_was_exposed() {
    let folder = Folder::after("echo old > db");
    folder.begin_undo(folder.snapshot(ROOM).unwrap());
    // The clock of the file system is coarse.
    folder.run("echo migrated > db; until [ ../tick -nt db ]; do touch ../tick; done");
    folder.volume.expose_trial().unwrap();
    assert!(matches!(folder.settle(ROOM), UndoOutcome::Undone(Ok(Some(_)))));
    assert_eq!(folder.run("cat db"), b"old\n");
}

#[test]
fn a_damaged_snapshot_changes_no_file() {
    let folder = Folder::after("head -c 100000 /dev/urandom > db; echo old > other");
    let snapshot = folder.snapshot(ROOM).unwrap();
    folder.run(
        "for pack in $(find ../snapshots/packs -size +50k); do echo x | dd of=$pack bs=1 seek=70000 conv=notrunc; done",
    );
    folder.run("echo new > db; echo new > other");
    let error = folder.go_back(snapshot).unwrap_err();
    assert!(error.to_string().ends_with("is damaged"), "{error}");
    assert_eq!((folder.run("cat *"), folder.volume.pending_undo().unwrap()), (b"new\nnew\n".to_vec(), None));
}

#[test]
fn files_that_may_yet_be_undone_reach_no_copy_and_no_snapshot() {
    let folder = Folder::after("echo old > db");
    folder.begin_undo(folder.snapshot(ROOM).unwrap());
    folder.volume.expose_trial().unwrap();
    let errors = [
        folder.volume.scan(&Scan::default(), Writers::Running).err(),
        Snapshots::open(&folder.volume, Room::default()).err(),
    ];
    assert_eq!(errors.map(|error| error.unwrap().kind()), [io::ErrorKind::ResourceBusy; 2]);
}

#[test]
fn a_small_change_among_many_files_takes_little_room() {
    let folder = Folder::after("head -c 4000000 /dev/urandom > db; seq 3000 | xargs touch");
    folder.snapshot(ROOM).unwrap();
    let first = folder.room();
    folder.run("echo x | dd of=db bs=1 seek=2000000 conv=notrunc; touch 1500a");
    folder.snapshot(ROOM).unwrap();
    assert!(folder.room() - first < 3 * PIECE_BYTES as u64, "{first} became {}", folder.room());
}

#[test]
fn the_oldest_snapshots_make_room_but_not_for_one_that_would_not_fit() {
    let folder = Folder::after("");
    for _ in 0..4 {
        folder.run("head -c 100000 /dev/urandom > db");
        folder.snapshot(250_000).unwrap();
    }
    assert!(folder.ids() == [3, 4] && folder.room() < 250_000, "{:?} take {}", folder.ids(), folder.room());
    folder.run("head -c 300000 /dev/urandom > db");
    assert_eq!(folder.snapshot(250_000).unwrap_err().kind(), io::ErrorKind::StorageFull);
    folder.go_back(3).unwrap();
}

#[test]
fn no_snapshot_goes_if_the_disk_or_the_pinned_one_would_leave_no_room_anyway() {
    let folder = Folder::after("");
    for bytes in [1_000, 100_000] {
        folder.run(&format!("head -c {bytes} /dev/urandom > db"));
        folder.snapshot(ROOM).unwrap();
    }
    folder.run("head -c 60000 /dev/urandom > db");
    let rooms = [
        Room { most_bytes: ROOM, spare: Spare::Bytes(1 << 60), pinned: None },
        Room { most_bytes: 150_000, spare: Spare::Margin, pinned: Some(2) },
    ];
    for room in rooms {
        assert_eq!(folder.snapshot_in(room).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(folder.ids(), [1, 2]);
    }
}

#[test]
fn the_snapshot_of_a_failed_deployment_makes_room_before_an_older_one() {
    let folder = Folder::after("");
    for nth in 1..=3 {
        folder.run("head -c 100000 /dev/urandom > db");
        let snapshot = folder.snapshot(250_000).unwrap();
        if nth == 2 {
            folder.go_back(snapshot).unwrap();
        }
    }
    assert_eq!(folder.ids(), [1, 2]);
    assert!(folder.volume.kept_snapshots().unwrap().taken().iter().all(|taken| taken.cause == Cause::Deployment));
}

#[test]
fn an_undo_marks_its_snapshot_and_brings_the_version_back() {
    let folder = Folder::after("echo old > db");
    folder.volume.set_last_version(Some("0.0.1"));
    let snapshot = folder.snapshot(ROOM).unwrap();
    folder.volume.set_last_version(Some("0.0.2"));
    folder.go_back(snapshot).unwrap();
    let cause = folder.volume.kept_snapshots().unwrap().taken()[0].cause;
    assert_eq!((cause, folder.volume.last_version().unwrap().as_str()), (Cause::FailedDeployment, "0.0.1"));
}

#[test]
fn encrypted_packs_show_no_content_and_open_only_with_their_key() {
    let folder = tempfile::tempdir().unwrap();
    let open = |key: u8| Packs::open(folder.path(), Some(Aead::new(&[key; 32]))).unwrap();
    let content = [&[0; PIECE_BYTES][..], b"hush-hush", &[0; 2 * PIECE_BYTES]].concat();
    let mut packs = open(1);
    let blob = packs.put(&content).unwrap();
    packs.flush().unwrap();
    let stored = fs::read(fs::read_dir(folder.path()).unwrap().next().unwrap().unwrap().path()).unwrap();
    assert!(!stored.windows(4).any(|word| word == b"hush"));
    assert_eq!((open(1).get(&blob).unwrap(), open(2).get(&blob).is_err()), (content, true));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn each_snapshot_stays_whole_when_others_go(
        rounds in prop::collection::vec((prop::collection::vec(edit(), 1..8), any::<bool>()), 4),
    ) {
        let folder = Folder::after("");
        let made = Vec::from_iter(rounds.iter().map(|(edits, goes)| {
            folder.run(&edits.join("\n"));
            (folder.snapshot(ROOM).unwrap(), folder.as_tar(), *goes)
        }));
        let gone = Vec::from_iter(made.iter().filter(|(.., goes)| *goes).map(|(id, ..)| *id));
        Snapshots::open(&folder.volume, Room::default()).unwrap().remove(&gone).unwrap();
        for (id, files, _) in made.iter().filter(|(.., goes)| !goes) {
            folder.go_back(*id).unwrap();
            prop_assert_eq!(folder.as_tar(), *files);
        }
        prop_assert_eq!(folder.room() == 0, gone.len() == made.len());
    }
}
