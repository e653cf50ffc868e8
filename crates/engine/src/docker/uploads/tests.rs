#![allow(clippy::unwrap_used)]

use std::io::Read;

use embermesh_types::image::architecture_of;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tar::EntryType::{self, Directory, GNULongName, GNUSparse, Regular, Symlink, XHeader};

use super::archive::{rewrite, shown};
use super::layer;

type Entry<'a> = (EntryType, &'a str, &'a [u8]);

fn tar_of(entries: &[Entry<'_>]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, bytes) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, name, *bytes).unwrap();
    }
    archive.into_inner().unwrap()
}

fn id_of(bytes: &[u8]) -> String {
    shown(digest(&SHA256, bytes))
}

fn config_of(layers: &[&[u8]]) -> Value {
    let rootfs = json!({"type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(|layer| id_of(layer)))});
    json!({"os": "linux", "architecture": architecture_of(std::env::consts::ARCH), "rootfs": rootfs})
}

/// What the engine gets.
fn rewritten(config: &Value, rest: &[Entry<'_>]) -> Result<Vec<u8>, String> {
    let (config, mut written) = (config.to_string().into_bytes(), Vec::new());
    let upload = tar_of(&[&[(Regular, "config.json", &config[..])], rest].concat());
    let ended = rewrite(&upload[..], &id_of(&config), &[("mark", "1".to_owned())], &mut written);
    assert_eq!(String::from_utf8_lossy(&written).contains("manifest.json"), ended.is_ok());
    ended.map(|()| written).map_err(|error| error.to_string())
}

#[test]
fn no_name_label_or_known_digest_of_an_upload_reaches_the_engine() {
    let layer = tar_of(&[(Regular, "file", b"text")]);
    let mut config = config_of(&[&layer, &layer]);
    config["RootFS"] = json!({"diff_ids": ["smuggled"]});
    config["config"] = json!({"Cmd": ["/file"], "Labels": {"mark": "smuggled"}, "labels": {"mark": "smuggled"}});
    let names = ["manifest.json", "repositories", "index.json"].map(|name| (Regular, name, &b"smuggled"[..]));
    let written = rewritten(&config, &[&[(Regular, "smuggled", &layer[..])], &names[..]].concat()).unwrap();
    let text = String::from_utf8_lossy(&written);
    assert!(!text.contains("smuggled") && !text.contains(&id_of(&layer)));

    let mut archive = tar::Archive::new(&written[..]);
    let files = Vec::from_iter(archive.entries().unwrap().map(|entry| {
        let mut bytes = Vec::new();
        entry.unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }));
    let [copy, config, _manifest] = &files[..] else { panic!("{} files", files.len()) };
    let config: Value = serde_json::from_slice(config).unwrap();
    assert_eq!(config["config"], json!({"Cmd": ["/file"], "Labels": {"mark": "1"}}));
    assert_eq!(config["rootfs"], config_of(&[copy, copy])["rootfs"]);
}

#[test]
fn an_upload_has_to_contain_the_image_and_each_layer_that_it_names() {
    let layer = tar_of(&[(Regular, "secret", b"text")]);
    let config = config_of(&[&layer]);
    for (rest, words) in [
        (&[][..], "lacks the layer"),
        (&[(Symlink, "layer", &b""[..])], "lacks the layer"),
        (&[(Regular, "layer", b"")], "other bytes"),
    ] {
        assert!(rewritten(&config, rest).unwrap_err().contains(words), "{rest:?}");
    }
    let other = tar_of(&[(Regular, "config.json", b"{}")]);
    let error = rewrite(&other[..], &id_of(b"wanted"), &[], &mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("configuration of that image"));
}

#[test]
fn a_layer_whose_header_promises_more_than_the_upload_has_is_refused() {
    let config = config_of(&[b""]).to_string().into_bytes();
    let upload = tar_of(&[(Regular, "config.json", &config), (Regular, "layer", &[0; 512])]);
    assert!(rewrite(&upload[..upload.len() - 1536], &id_of(&config), &[], &mut Vec::new()).is_err());
}

#[test]
fn an_image_for_another_processor_or_of_too_many_layers_is_refused() {
    let mut config = config_of(&[&b""[..]; 126]);
    assert!(rewritten(&config, &[]).unwrap_err().contains("125 layers"));
    config["architecture"] = "mips".into();
    assert!(rewritten(&config, &[]).unwrap_err().contains("built for linux/mips: build it with `--platform linux/"));
}

#[test]
fn a_layer_that_would_unpack_to_far_more_than_its_size_is_refused() {
    let (sparse, file) = (tar_of(&[(GNUSparse, "holes", b"")]), (Regular, "file", &b"text"[..]));
    let check = |layer: Vec<u8>| layer::check(&mut &layer[..], &mut 4).map_err(|error| error.to_string());
    for (layer, words) in [
        (b"\x1f\x8b\x08".to_vec(), "compressed"),
        (sparse.clone(), "sparse"),
        (tar_of(&[(XHeader, "x", b"22 GNU.sparse.major=1\n"), file]), "sparse"),
        (tar_of(&[(Directory, "hides", &sparse)]), "sparse"),
        (tar_of(&[(XHeader, "x", b"9 size=0\n"), (Regular, "hides", &sparse)]), "sparse"),
        (tar_of(&[(XHeader, "x", b"0 a=b\n")]), "no tar archive"),
        (tar_of(&[(GNULongName, "name", &vec![b'a'; 2 << 20])]), "1 MiB"),
        (tar_of(&[file; 5]), "limit of files"),
    ] {
        assert!(check(layer).unwrap_err().contains(words), "{words}");
    }
    check(tar_of(&[(XHeader, "x", b"8 a=\n\xff\n\n"), file, (Regular, &"long".repeat(50), &sparse)])).unwrap();
}

#[test]
fn a_layer_that_ends_with_its_last_file_reaches_the_engine_in_whole_blocks() {
    let whole = tar_of(&[(Regular, "file", b"text")]);
    let bare = &whole[..512 + 4];
    let written = rewritten(&config_of(&[bare]), &[(Regular, "layer", bare)]).unwrap();
    assert!(String::from_utf8_lossy(&written).contains(&id_of(&whole)));
}
