#![allow(clippy::unwrap_used)]

use embermesh_types::bundle::{Layer, Manifest, Piece};
use tempfile::TempDir;

use super::*;

const PLACE: &str = "folders/config";

struct Volume(TempDir);

impl Volume {
    fn new() -> Self {
        let volume = Self(tempfile::tempdir().unwrap());
        fs::create_dir(volume.top()).unwrap();
        volume
    }

    fn top(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn file(&self, name: &str) -> PathBuf {
        self.top().join(PLACE).join(name)
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.file(name)).ok()
    }

    fn ship(&self, files: &[(&str, &str)]) -> Vec<String> {
        let source = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::create_dir_all(source.path().join(name).parent().unwrap()).unwrap();
            fs::write(source.path().join(name), text).unwrap();
        }
        update_copy(source.path(), &self.top(), PLACE).unwrap()
    }
}

#[test]
fn a_folder_that_no_member_has_written_to_follows_each_revision_and_a_rollback() {
    let volume = Volume::new();
    let (first, second) = ([("a", "1"), ("old/b", "1")], [("a", "2"), ("new", "2")]);
    for files in [first, second, first] {
        assert_eq!(volume.ship(&files), [""; 0]);
        assert!(files.iter().all(|(name, text)| volume.read(name).as_deref() == Some(text)));
        assert_eq!(fs::read_dir(volume.file("")).unwrap().count(), 2);
    }
}

#[test]
fn a_file_that_a_member_has_changed_stays_until_it_is_emptied() {
    let volume = Volume::new();
    volume.ship(&[("a", "1"), ("b", "1")]);
    fs::write(volume.file("a"), "the app's").unwrap();
    assert_eq!(volume.ship(&[("a", "1"), ("b", "2")]), [""; 0]);
    for _ in 0..2 {
        assert!(volume.ship(&[("a", "3"), ("b", "3")])[0].contains("has changed `config/a` too"));
        assert_eq!([volume.read("a").unwrap(), volume.read("b").unwrap()], ["the app's", "3"]);
    }
    fs::write(volume.file("a"), "").unwrap();
    assert_eq!(volume.ship(&[("a", "3"), ("b", "3")]), [""; 0]);
    assert_eq!(volume.read("a").unwrap(), "3");
}

#[test]
fn files_stay_if_a_member_has_written_beside_them_or_if_a_fresh_clone_lacks_them_all() {
    let volume = Volume::new();
    volume.ship(&[("index", "1"), ("upload", "1")]);
    fs::write(volume.file("later"), "2").unwrap();
    assert!(volume.ship(&[("index", "1")])[0].contains("keeps `config/upload`"));
    let cloned = Volume::new();
    cloned.ship(&[(".gitkeep", ""), ("upload", "1")]);
    cloned.ship(&[(".gitkeep", "")]);
    assert!(volume.read("upload").is_some() && cloned.read("upload").is_some());
}

#[test]
fn a_link_that_a_member_has_left_leads_no_file_out_of_the_volume() {
    let (volume, host) = (Volume::new(), tempfile::tempdir().unwrap());
    fs::write(host.path().join("b"), "1").unwrap();
    volume.ship(&[("a", "1"), ("sub/b", "1")]);
    fs::remove_dir_all(volume.file("sub")).unwrap();
    symlink(host.path(), volume.file("sub")).unwrap();
    assert_eq!(volume.ship(&[("a", "1"), ("sub/b", "2"), ("sub/c", "2")]).len(), 1);
    volume.ship(&[("a", "1")]);
    assert_eq!(fs::read_to_string(host.path().join("b")).unwrap(), "1");
    assert_eq!(fs::read_dir(host.path()).unwrap().count(), 1);
}

struct OnePiece(Manifest, Vec<u8>);

impl Bundle for OnePiece {
    fn manifest(&self) -> &Manifest {
        &self.0
    }

    fn read(&self, _: &Piece) -> io::Result<Vec<u8>> {
        Ok(self.1.clone())
    }
}

fn unpacked(entries: &[(EntryType, &str, &str)]) -> io::Result<()> {
    let mut tar = tar::Builder::new(Vec::new());
    for (kind, name, target) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_size(0);
        header.set_mode(0o755);
        header.set_uid(nix::unistd::geteuid().as_raw().into());
        header.set_gid(nix::unistd::getegid().as_raw().into());
        match *target {
            "" => tar.append_data(&mut header, name, io::empty()).unwrap(),
            _ => tar.append_link(&mut header, name, target).unwrap(),
        }
    }
    let manifest = Manifest { layers: vec![Layer(vec![Piece { hash: String::new(), bytes: 0 }])] };
    let folder = tempfile::tempdir().unwrap();
    unpack(
        Arc::new(OnePiece(manifest, tar.into_inner().unwrap())),
        &BTreeMap::new(),
        &folder.path().join("files"),
        &BTreeSet::new(),
    )
}

#[test]
fn a_bundle_has_only_files_folders_and_links_and_writes_through_no_link() {
    use EntryType::{Char, Directory, Link, Regular, Symlink};
    let host = tempfile::tempdir().unwrap();
    let link = (Symlink, "a", host.path().to_str().unwrap());
    unpacked(&[link, (Directory, "b", ""), (Regular, "b/c", "")]).unwrap();
    let long = "n".repeat(2 * MAX_HEADER_BYTES as usize);
    for refused in [(Regular, "a/b", ""), (Directory, "a", ""), (Link, "b", "a"), (Char, "b", ""), (Regular, &long, "")]
    {
        unpacked(&[link, refused]).unwrap_err();
    }
    assert_eq!(fs::read_dir(host.path()).unwrap().count(), 0);
}
