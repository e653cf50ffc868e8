//! Folders whose backups have only their contents, and no id of their mesh.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use embermesh_types::action::Collection;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::super::history::{History, Writer};
use super::super::ledger::Ledger;
use super::super::retention::Owner;
use super::*;
use crate::commands::CheckedBackup;
use crate::commands::cli::trust::EnrolCommand;
use crate::commands::cli::{Cli, Command};
use crate::commands::client::Client;
use crate::commands::client::test_server::TestServer;

fn web() -> EntityRef {
    EntityRef { collection: Collection::Actions, namespace: "guest".to_owned(), name: "web".to_owned() }
}

fn service(volume_id: &str) -> Value {
    json!({"exec": {"service": {"volume": {"place": {"id": volume_id, "node": "n1"}}}}})
}

/// It has one backup, in which `web` has that JSON.
fn written_by_0_6(password: &str, body: &Value) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let key = key(password, &[7; 16], NonZeroU32::MIN);
    let check = hex::encode(seal(&Aead::new(&key), Vec::new()).unwrap());
    let header = json!({"format": 1, "salt": hex::encode([7; 16]), "rounds": 1, "check": check});
    fs::write(folder.path().join(HEADER), header.to_string()).unwrap();
    let mut packs = Packs::open(&folder.path().join(PACKS), Some(Aead::new(&key))).unwrap();
    let entity =
        json!({"id": web(), "body": packs.put(body.to_string().as_bytes()).unwrap(), "bundles": [], "volume": null});
    let contents = json!({"identity": null, "extras": Extras::default(), "entities": [entity], "bundles": {}});
    let root = serde_json::to_vec(&packs.put(contents.to_string().as_bytes()).unwrap()).unwrap();
    packs.flush().unwrap();
    fs::create_dir(folder.path().join(BACKUPS)).unwrap();
    fs::write(folder.path().join("backups/000001-2027-01-04T03-00-00Z"), seal(&Aead::new(&key), root).unwrap())
        .unwrap();
    folder
}

fn open(folder: &TempDir, password: &str) -> io::Result<Folder> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, password)?;
    Folder::open_to_write(folder.path(), &Password::read(file.path()).unwrap())
}

#[test]
fn an_earlier_folder_opens_with_its_password_saved_anew_and_takes_a_further_backup() {
    let old = written_by_0_6("Gru\u{308}n\r\nline 2", &json!({}));
    assert!(open(&old, "Grun\nline 2").is_err());
    let mut folder = open(&old, "\u{feff}Gr\u{fc}n\nline 2\n").unwrap();
    folder.commit(&Contents::default(), "id", 0).unwrap();
    folder.collect().unwrap();
    let names = folder.backups().unwrap();
    assert_eq!(Vec::from_iter(names.iter().map(|name| folder.contents(name).unwrap().entities.len())), [1, 0]);
}

#[tokio::test]
async fn an_earlier_folder_is_that_of_the_mesh_which_has_its_volume() {
    for (saved, present, was_restored, owner) in [
        (service("a"), service("a"), false, Owner::Own),
        (service("a"), service("a"), true, Owner::Predecessor),
        (service("a"), service("b"), false, Owner::Other),
        (json!({"updated": 1}), json!({"updated": 1}), false, Owner::Own),
        (json!({"updated": 1}), json!({"updated": 2}), false, Owner::Relative),
        (json!({"updated": 1}), json!({"updated": 2}), true, Owner::Predecessor),
    ] {
        let old = written_by_0_6("word", &saved);
        let server = TestServer::saying(200, &present.to_string()).await;
        let client = Client::new(server.url.parse().unwrap(), Duration::from_secs(30));
        let sources = BTreeMap::from_iter(was_restored.then(|| ("unknown".to_owned(), 1)));
        let ledger = Ledger { sources, ..Ledger::default() };
        let writer = Writer { client: &client, ledger: &ledger, identity: None, entities: &[web()] };
        let history = History::read(&mut open(&old, "word").unwrap(), &writer).await.unwrap();
        assert_eq!(history.listed()[0].owner, owner, "{saved} {present}");
        assert_eq!(history.objection(&writer).is_some(), owner == Owner::Other);
    }
}

#[test]
fn an_earlier_backup_of_a_service_without_its_files_is_incomplete() {
    let old = written_by_0_6("word", &service("a"));
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, "word").unwrap();
    let words = ["embermesh".into(), "restore".into(), old.path().into()];
    let Command::Enrol(EnrolCommand::Restore(args)) = Cli::read(words).unwrap().0.command else { panic!() };
    let backup = CheckedBackup::open(&args, password.path()).map_err(|unusable| unusable.error).unwrap();
    assert_eq!(backup.gaps(), ["the volume of action guest/web was not saved. The backup lacks it"]);
}
