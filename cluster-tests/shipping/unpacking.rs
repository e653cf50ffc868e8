//! From a bundle to a running container. The bundles are made by hand, so that they are small and their layers known.

use std::fs;
use std::path::{Path, PathBuf};

use embermesh_store::code::hash;
use serde_json::{Value, json};
use tar::EntryType;

use crate::support::api::{action_path, blocking};
use crate::support::disk::Disk;
use crate::support::{Agent, Mesh, Place, Plan, Settings, Start as _, expect_words, until};

const MAIN: &str = "import os
compiled = os.path.isdir('lib/__pycache__') and len(os.listdir('lib/__pycache__'))
from lib import kept, changed
def main(args):
    open('notes', 'a').write('+')
    weights = os.stat('weights')
    return {'compiled': +compiled, 'word': changed.WORD, 'notes': open('notes').read(),
            'weights': weights.st_nlink > 1 and str(weights.st_mtime_ns)}";

/// Content that begins with `->` makes a symbolic link, with `=>` a hard link, and `holes` a sparse file.
fn layer(entries: &[(&str, &str)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (name, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        let (kind, target, content) = match content.split_at_checked(2) {
            Some(("->", target)) => (EntryType::Symlink, target, ""),
            Some(("=>", target)) => (EntryType::Link, target, ""),
            _ if *content == "holes" => {
                let gnu = header.as_gnu_mut().unwrap();
                gnu.set_real_size(1 << 28);
                gnu.sparse[0].set_offset(1 << 28);
                gnu.sparse[0].set_length(0);
                (EntryType::GNUSparse, "", "")
            }
            _ => (EntryType::Regular, "", *content),
        };
        header.set_entry_type(kind);
        header.set_link_name_literal(target).unwrap();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        header.set_cksum();
        tar.append(&header, content.as_bytes()).unwrap();
    }
    tar.get_ref().clone()
}

fn upload(agent: &Agent, layers: &[Vec<u8>]) -> Value {
    let pieces = Vec::from_iter(layers.iter().map(|layer| json!([{"hash": hash(layer), "bytes": layer.len()}])));
    let upload = agent.post("/mesh/v1/namespaces/_/bundles", &json!({"layers": pieces})).expect(200);
    for layer in layers {
        assert_eq!(agent.call("PUT", &format!("/mesh/v1/namespaces/_/pieces/{}", hash(layer)), layer).status, 204);
    }
    upload["bundle"].clone()
}

fn create(agent: &Agent, name: &str, layers: &[Vec<u8>]) {
    agent.create(name, &json!({"exec": {"kind": "python:3", "bundle": upload(agent, layers)}}));
}

fn project(word: &str) -> [Vec<u8>; 4] {
    [
        layer(&[("__main__.py", MAIN), ("notes", "")]),
        layer(&[("lib/kept.py", ""), ("lib/__pycache__/changed.cpython-3.pyc", "stale")]),
        layer(&[("lib/changed.py", &format!("WORD = '{word}'"))]),
        layer(&[("weights", &"w".repeat(2 << 20))]),
    ]
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
}

/// The folders of the unpacked parts, and their notes.
fn unpacked(agent: &Agent) -> Vec<PathBuf> {
    entries(&agent.data_dir().join("containers/.archives"))
}

fn part_with(agent: &Agent, file: &str) -> PathBuf {
    unpacked(agent).into_iter().find(|part| part.join("action").join(file).exists()).unwrap()
}

/// For both engines.
pub(crate) fn expect_shared_layers(agent: &Agent) {
    let [old, new] = ["old", "new"].map(|word| {
        create(agent, word, &project(word));
        agent.run(word, &json!({}))
    });
    assert_eq!(old.result, json!({"compiled": 0, "word": "old", "notes": "+", "weights": old.text("weights")}));
    assert_eq!(new.result, json!({"compiled": 1, "word": "new", "notes": "+", "weights": old.text("weights")}));
}

#[test]
#[ignore = "needs Python"]
fn bundles_share_their_equal_layers_and_that_bytecode_until_no_action_needs_them() {
    let mesh = Mesh::of(1);
    expect_shared_layers(&mesh[1]);
    until("two heads and five layers are saved", || unpacked(&mesh[1]).len() == 2 * 7);
    for (action, parts) in [("old", 5), ("new", 0)] {
        mesh[1].delete(&action_path(action)).expect(200);
        until("only what is needed is left", || unpacked(&mesh[1]).len() == 2 * parts);
    }
}

#[test]
#[ignore = "needs Python"]
fn what_is_unpacked_and_compiled_survives_a_restart_unless_it_was_not_saved_or_has_changed() {
    let mut mesh = Mesh::of(1);
    create(&mesh[1], "large", &project("own"));
    mesh[1].create("zip", &crate::openwhisk::archives::with_module());
    let [mut first, _] = ["large", "zip"].map(|action| mesh[1].run(action, &json!({})).result);
    until("all is saved", || unpacked(&mesh[1]).len() == 2 * 6);
    mesh.agent(1).stop();
    mesh.agent(1).restart();
    assert_eq!(mesh[1].run("zip", &json!({})).result[0], true);
    first["compiled"] = json!(2);
    assert_eq!(mesh[1].run("large", &json!({})).result, first);

    // A power cut may leave a file with its time and without its content.
    mesh.agent(1).kill();
    mesh.place.expect_no_processes();
    let torn = part_with(&mesh[1], "lib/changed.py");
    let emptied = fs::File::create(torn.join("action/empty")).unwrap();
    emptied.set_modified(torn.metadata().unwrap().modified().unwrap()).unwrap();
    fs::rename(torn.join("action/empty"), torn.join("action/lib/changed.py")).unwrap();
    fs::write(torn.with_extension("json"), "").unwrap();
    fs::remove_dir_all(part_with(&mesh[1], "lib/kept.py").join("action/lib")).unwrap();
    mesh.agent(1).restart();
    first["compiled"] = json!(0);
    assert_eq!(mesh[1].run("large", &json!({})).result, first);
}

#[test]
#[ignore = "needs Python"]
fn no_layer_leads_out_of_its_folder_or_grows_beyond_its_size() {
    let (mesh, outside) = (Mesh::of(1), tempfile::tempdir().unwrap());
    fs::write(outside.path().join("secret"), "").unwrap();
    let first = layer(&[("__main__.py", MAIN), ("out", &format!("->{}", outside.path().display()))]);
    let bad = [
        (layer(&[("../up", "")]), "leads out"),
        (layer(&[("out/planted", "")]), "occurs twice"),
        (layer(&[("__main__.py", "")]), "occurs twice"),
        (layer(&[("stolen", "=>out/secret")]), "hard link to no file"),
        (layer(&[("stolen", "=>../../socket")]), "leads out"),
        (layer(&[("large", "holes")]), "sparse"),
        (layer(&[("cut", "text")])[..514].to_vec(), "whole tar"),
    ];
    for (n, (second, why)) in bad.into_iter().enumerate() {
        create(&mesh[1], &format!("bad{n}"), &[first.clone(), second]);
        expect_words(mesh[1].invoke(&format!("bad{n}"), &json!({})).error(), &["can't be unpacked", why]);
    }
    assert_eq!(entries(outside.path()).len(), 1);
}

#[test]
#[ignore = "needs Node.js"]
fn a_bundle_may_have_an_enclosing_folder_and_links() {
    let mesh = Mesh::of(1);
    let layers = [
        layer(&[("app/dist/start.js", "exports.go = () => [require('../hard'), require('../soft')]")]),
        layer(&[("app/word.js", "module.exports = 7"), ("app/hard.js", "=>app/word.js")]),
        layer(&[("app/soft.js", "->word.js")]),
    ];
    let bundle = upload(&mesh[1], &layers);
    mesh[1].create("found", &json!({"exec": {"kind": "nodejs:20", "main": "dist/start.go", "bundle": bundle}}));
    assert_eq!(mesh[1].run("found", &json!({})).result, json!([7, 7]));
    mesh[1].create("lost", &json!({"exec": {"kind": "nodejs:20", "bundle": bundle}}));
    expect_words(mesh[1].invoke("lost", &json!({})).error(), &["needs index.js", "app/word.js"]);
}

#[test]
#[ignore = "needs Python"]
fn a_start_fetches_its_damaged_pieces_again() {
    let (mesh, layers) = (Plan::nodes(2).memory_of(2, "0").start(), project("own"));
    create(&mesh[1], "large", &layers);
    let (mut paths, mut damaged) = (entries(mesh[1].data_dir()), 0);
    while let Some(path) = paths.pop() {
        paths.extend(entries(&path));
        if let Some(layer) = layers.iter().find(|layer| path.ends_with(hash(layer))) {
            fs::write(path, vec![0; layer.len()]).unwrap();
            damaged += 1;
        }
    }
    assert_eq!((damaged, mesh[1].run("large", &json!({})).text("word")), (4, "own"));
}

#[test]
#[ignore = "needs root and Python"]
fn a_node_without_room_to_unpack_says_so_and_leaves_the_start_to_a_peer() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "4g");
    let full = Settings { data_dir: disk.path().join("n1"), ..Settings::new(&place, "n1") }.start();
    create(&full, "large", &project("own"));
    disk.remount("size=128m");
    expect_words(&full.post(&blocking("large"), &json!({})).to_string(), &["MB more to be unpacked", "make room"]);
    let _peer = Settings::new(&place, "n2").arg(&format!("--join={}", full.mesh_addr())).start();
    until("the peer answers", || full.post(&blocking("large"), &json!({})).status == 200);
}

#[test]
#[ignore = "needs root and Python"]
fn the_code_that_was_used_longest_ago_makes_room_unless_a_container_has_it() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "4g");
    let agent = Settings { data_dir: disk.path().join("n1"), ..Settings::new(&place, "n1") }.start();
    create(&agent, "running", &project("own"));
    agent.run("running", &json!({}));
    for name in ["a", "b", "c"] {
        // Without an entry point, no container keeps links to it.
        create(&agent, name, &[layer(&[(name, &name.repeat(4_000_000))])]);
    }
    let unpack = |name| expect_words(agent.invoke(name, &json!({})).error(), &["at its top"]);
    ["a", "b"].into_iter().for_each(unpack);
    until("all are saved", || unpacked(&agent).len() == 2 * 9);
    let (parts, room) =
        (["weights", "a", "b"].map(|name| part_with(&agent, name)), nix::sys::statvfs::statvfs(disk.path()).unwrap());
    disk.remount(&format!("size={}", (room.blocks() - room.blocks_free()) * room.fragment_size() + (259 << 20)));
    unpack("c");
    assert_eq!(parts.map(|part| part.exists()), [true, false, true]);
}

#[test]
#[ignore = "needs Python"]
fn a_large_service_is_tried_on_a_peer_and_runs_in_its_folder() {
    let mesh = Plan::nodes(2).memory_of(1, "0").start();
    let user = super::User::of(&mesh);
    user.types(0, "mkdir web && head -c 51000000 /dev/urandom > web/weights");
    user.types(
        0,
        "embermesh deploy web --run 'test $(stat -c %h weights) = 2 && exec python3 -m http.server -b 127.0.0.1 $PORT'",
    );
    assert!(unpacked(&mesh[1]).is_empty() && part_with(&mesh[2], "weights").exists());
}
