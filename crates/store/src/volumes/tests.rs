#![allow(clippy::unwrap_used)]

mod patches;
mod snapshots;

use std::collections::HashSet;
use std::process::Command;

use embermesh_core::NodeId;
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;

const VARIED: &str = "mkdir -p a/b empty; seq 30000 > a/b/c; ln a/b/c hard; ln -s /etc/passwd out; truncate -s 9M holes
    echo end >> holes; touch \"$(printf 'not\\377utf')\" $(printf 'long%.0s' $(seq 50)); chmod 400 a/b/c; chmod 750 a";

struct Folder {
    volume: StoredVolume,
    root: TempDir,
}

impl Folder {
    fn with_paths(paths: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let paths = paths.iter().map(ToString::to_string).collect();
        let marker = Marker { namespace: "guest".to_owned(), service: "web".to_owned(), paths };
        let title = Title::of_new_volume(&NodeId::new("n1"));
        Self { volume: StoredVolume::create(root.path(), "0".repeat(32), marker, title).unwrap(), root }
    }

    fn after(script: &str) -> Self {
        let folder = Self::with_paths(&[]);
        folder.run(script);
        folder
    }

    fn run(&self, script: &str) -> Vec<u8> {
        Command::new("sh").args(["-c", script]).current_dir(self.volume.path.join("data")).output().unwrap().stdout
    }

    /// The files as another program sees them.
    fn as_tar(&self) -> blake3::Hash {
        blake3::hash(&self.run("cd ..; tar --sort=name --format=gnu -c data*"))
    }

    fn listing(&self) -> Listing {
        self.volume.scan(&Scan::default(), Writers::Gone).unwrap().listing
    }

    fn spool_for(&self, copy: &Self) -> Spool {
        let known = HashSet::<_>::from_iter(copy.listing().hashes().copied());
        let missing = self.listing().missing(&Listing::default(), |hash| known.contains(hash));
        let mut spool = copy.volume.new_spool().unwrap();
        spool.add(&self.volume.read_pieces(&missing).unwrap()).unwrap();
        spool
    }

    /// Applies the journal twice, as after a crash. Returns the bytes of the pieces.
    fn copy_to(&self, copy: &Self) -> u64 {
        let (spool, present) = (self.spool_for(copy), copy.listing());
        let bytes = spool.bytes();
        copy.volume.commit(&present, &present.with(&self.listing().changes_since(&present)).unwrap(), spool).unwrap();
        for script in ["cp ../journal ../kept", "mv ../kept ../journal"] {
            copy.run(script);
            copy.volume.apply_journal().unwrap();
            assert_eq!((self.listing(), self.as_tar()), (copy.listing(), copy.as_tar()));
        }
        bytes
    }

    fn save(&self) -> Vec<u8> {
        let mut spool = self.volume.new_spool().unwrap();
        spool.add(&self.volume.read_pieces(&self.listing().missing(&Listing::default(), |_| false)).unwrap()).unwrap();
        let mut writer = TarWriter::new(self.volume.marker.paths.clone(), self.listing());
        let parts = std::iter::repeat_with(|| writer.next_part(|hash| spool.read(hash)).unwrap());
        Vec::from_iter(parts.take_while(|part| !part.is_empty())).concat()
    }

    fn fill(&self, tar: &[u8]) -> io::Result<()> {
        let mut upload = self.volume.new_spool()?;
        upload.append(tar)?;
        let (wanted, spool) = self.volume.read_tar(&upload, 1 << 20)?;
        self.volume.commit(&self.listing(), &wanted, spool)?;
        self.volume.apply_journal()
    }
}

#[test]
fn a_link_out_of_a_volume_is_neither_counted_nor_deleted_with_it() {
    let outside = Folder::after("seq 500000 > large");
    let Folder { volume, root } = Folder::after(&format!("ln -s {} link", outside.volume.path.display()));
    assert_eq!(volume.used_mb(), 1);
    volume.delete().unwrap();
    assert!(outside.volume.used_mb() > 1 && StoredVolume::all(root.path()).unwrap().is_empty());
}

#[test]
fn a_copy_keeps_modes_times_links_and_holes() {
    let copy = Folder::after("");
    Folder::after(VARIED).copy_to(&copy);
    assert_eq!(copy.volume.used_mb(), 1);
}

#[test]
fn a_copy_follows_the_attributes_that_a_program_sets_and_removes() {
    let (primary, copy) = (Folder::after("mkdir a; touch a/b"), Folder::after(""));
    for (path, name) in [("data/a/b", "user.one"), ("data/a/b", "user.other"), ("data/a", "user.one")] {
        let set = [embermesh_proto::v1::FileAttribute { name: name.into(), value: "x".into() }];
        attributes::write(&primary.volume.path.join(path), &set).unwrap();
        primary.copy_to(&copy);
        assert_eq!(attributes::read(&copy.volume.path.join(path)).unwrap(), set);
    }
}

#[test]
fn only_the_changed_piece_of_a_file_is_sent() {
    let (primary, copy) = (Folder::after("seq 3000000 > db"), Folder::after(""));
    primary.copy_to(&copy);
    primary.run("echo x | dd of=db bs=1 seek=20000000 conv=notrunc");
    assert_eq!(primary.copy_to(&copy), PIECE_BYTES as u64);
}

#[test]
fn a_renamed_folder_is_not_sent_again() {
    let (primary, copy) = (Folder::after("mkdir a; seq 300000 > a/db"), Folder::after(""));
    primary.copy_to(&copy);
    primary.run("mv a b");
    assert_eq!(primary.copy_to(&copy), 0);
}

#[test]
fn a_damaged_piece_leaves_the_copy_as_it_was() {
    let (primary, copy) = (Folder::after("echo new > db"), Folder::after("echo old > db"));
    let spool = Folder::after("echo nev > db").spool_for(&copy);
    let error = copy.volume.commit(&copy.listing(), &primary.listing(), spool).unwrap_err();
    copy.volume.apply_journal().unwrap();
    assert!(error.to_string().starts_with("data/db: a piece is damaged"), "{error}");
    assert_eq!(copy.run("cat db; ls .."), b"old\ndata\ntitle.json\nvolume.json\n");
}

#[test]
fn a_link_that_replaces_a_folder_after_the_scan_is_not_followed() {
    let primary = Folder::after("mkdir a ../outside; echo own > a/file; echo key > ../outside/file");
    let wanted = primary.listing().missing(&Listing::default(), |_| false);
    primary.run("rm -r a; ln -s ../outside a");
    assert_eq!((wanted.len(), primary.volume.read_pieces(&wanted).unwrap().len()), (1, 0));
}

#[test]
fn a_lost_folder_does_not_pass_for_an_empty_one() {
    for script in ["rmdir ../data", "cd ..; rmdir data; touch data", "cd ..; mv data other; ln -s other data"] {
        let error = Folder::after(script).volume.scan(&Scan::default(), Writers::Gone).unwrap_err();
        assert!(error.to_string().starts_with("data: "), "{error}");
    }
}

#[test]
fn a_saved_tar_fills_another_volume_with_the_same_files() {
    for paths in [&[][..], &["/data"], &["/var/lib/app", "/etc/app"]] {
        let [saved, filled] = [(); 2].map(|()| Folder::with_paths(paths));
        saved.run(&format!("{VARIED}; echo second > ../data2/file"));
        filled.run("mkdir hard; touch a gone");
        filled.fill(&saved.save()).unwrap();
        assert_eq!(saved.as_tar(), filled.as_tar(), "{paths:?}");
    }
}

#[test]
fn the_tars_of_other_programs_fill_a_volume() {
    let source = Folder::after(VARIED);
    for options in ["--format=gnu --sparse .", "--format=pax *", "a/b/c a/b/c holes"] {
        let filled = Folder::after("");
        filled.fill(&source.run(&format!("tar -c {options}"))).unwrap();
        assert_eq!(filled.run("cksum a/b/c holes"), source.run("cksum a/b/c holes"), "{options}");
    }
}

#[test]
fn a_saved_tar_keeps_holes_and_the_exact_targets_of_links() {
    let saved = Folder::after(
        "ln -s a//b/. short; ln -s $(printf 'a//%.0s' $(seq 50)) long; truncate -s 5M empty
         for at in $(seq 0 2 60); do echo x | dd of=many bs=1M seek=$at conv=notrunc; done; truncate -s 70M many",
    );
    let (tar, unpacked, filled) = (saved.save(), Folder::after(""), Folder::after(""));
    fs::write(unpacked.root.path().join("saved.tar"), &tar).unwrap();
    unpacked.run("tar -xf ../../saved.tar");
    filled.fill(&tar).unwrap();
    let state = |folder: &Folder| folder.run("readlink short long; cksum empty many");
    assert!(tar.len() < 1 << 20, "it has {} bytes", tar.len());
    assert_eq!([state(&unpacked), state(&filled)], [state(&saved), state(&saved)]);
}

#[test]
fn a_saved_tar_with_a_single_folder_is_taken_as_it_is() {
    let filled = Folder::with_paths(&["/data"]);
    filled.run("touch db");
    filled.fill(&Folder::after("mkdir data; echo new > data/db").save()).unwrap();
    assert_eq!(filled.run("ls; cat data/db"), b"data\nnew\n");
}

#[test]
fn a_fill_finds_the_volumes_files_in_a_folder_of_the_tar() {
    let source = Folder::after(
        "for top in app var/lib/app home/me/wiki x/volume/data x/_data .; do mkdir -p $top/db; echo new > $top/db/a; ln $top/db/a $top/db/b; done
         touch ._app",
    );
    for (paths, present, packed) in [
        (&["/var/lib/app"][..], "", "app"),
        (&["/var/lib/app"], "", "./app ._app"),
        (&["/var/lib/app"], "", "var/lib/app"),
        (&["/var/lib/app"], "mkdir db", "home/me/wiki"),
        (&["/var/lib/app"], "mkdir db", "app/db/a app/db/b"),
        (&[], "touch other", "x/volume/data"),
        (&["/var/lib/app"], "", "x/_data"),
        (&[], "mkdir db", "db"),
        (&[], "", "db"),
        (&["/db"], "touch a", "-C app ."),
    ] {
        let filled = Folder::with_paths(paths);
        filled.run(present);
        filled.fill(&source.run(&format!("tar -c {packed}"))).unwrap();
        assert_eq!(filled.run("ls -A; cat db/b"), b"db\nnew\n", "{packed} over `{present}`");
    }
}

#[test]
fn a_tar_that_might_leave_the_service_without_its_files_is_refused() {
    let source = Folder::after("mkdir -p data/db etc wiki; touch data/db/a etc/passwd wiki/other");
    for (paths, present, packed, cause) in [
        (&["/data"][..], "", "wiki", "whether the tar's folder `wiki` is the volume"),
        (&["/data"], "mkdir db", "data etc", "whether the tar's folder `data` is the volume"),
        (&[], "mkdir db", "data etc", "whether the tar's folder `data` is the volume"),
        (&["/data"], "mkdir -p db data/db", "data", "whether the tar's folder `data` is the volume"),
        (&["/data", "/etc"], "touch ../data2/passwd", "data", "it lacks /etc"),
    ] {
        let filled = Folder::with_paths(paths);
        filled.run(&format!("echo old > kept; {present}"));
        let error = filled.fill(&source.run(&format!("tar -c {packed}"))).unwrap_err();
        assert!(error.to_string().contains(cause) && filled.run("cat kept") == b"old\n", "{packed}: {error}");
    }
}

#[test]
fn a_bad_tar_is_refused_with_its_cause_and_changes_nothing() {
    let (source, filled) =
        (Folder::after("echo x > x; ln -s .. up; seq 300000 > large"), Folder::after("echo old > db"));
    for (script, cause) in [
        ("cat large", "no tar"),
        ("true", "no tar"),
        ("head -c 10240 /dev/zero", "no tar"),
        ("tar -c x; tar -c up", "no tar"),
        ("tar -c x up | head -c 1024", "cut off"),
        ("tar -cP ../title.json", "leads out of the volume"),
        ("tar -c up up/title.json", "behind a link"),
        ("tar -c large", "volume resize"),
    ] {
        let error = filled.fill(&source.run(script)).unwrap_err();
        assert!(error.to_string().contains(cause), "{script}: {error}");
        assert_eq!(filled.run("cat *"), b"old\n");
    }
}

fn edit() -> impl Strategy<Value = String> {
    let path = || prop::sample::select(&["a", "b", "a-", "a/a", "a/b", "b/a"][..]);
    (0..8, path(), path(), 0..40_000).prop_map(|(kind, one, other, size)| match kind {
        0 => format!("rm -rf {one}"),
        1 => format!("rm -f {one}; mkdir -p {one}"),
        2 => format!("mv -T {one} {other}"),
        3 => format!("ln -fTL {one} {other}"),
        4 => format!("rm -rf {one}; ln -s {other} {one}"),
        5 => format!("truncate -s {size} {one}"),
        6 => format!("dd if=/dev/zero of={one} bs={size} count=1 conv=notrunc"),
        _ => format!("seq {} >> {one}", size / 4),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_copy_follows_any_edits(rounds in prop::collection::vec(prop::collection::vec(edit(), 1..8), 4)) {
        let (primary, copy) = (Folder::after(""), Folder::after(""));
        for edits in rounds {
            primary.run(&edits.join("\n"));
            primary.copy_to(&copy);
        }
    }
}
