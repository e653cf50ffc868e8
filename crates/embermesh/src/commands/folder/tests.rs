#![allow(clippy::unwrap_used)]

mod private;

use std::fs;

use embermesh_types::bundle::{MAX_PIECE_BYTES, Manifest};
use tempfile::TempDir;

use super::layers::Memo;
use super::*;
use crate::commands::cli::deploy::PackArgs;

fn save(folder: &TempDir, name: &str, bytes: usize) {
    let file = folder.path().join(name);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, vec![b'x'; bytes]).unwrap();
}

fn layers(folder: &TempDir, memo: Memo) -> Layers {
    Layers::new(Listing::of(folder.path(), &PackArgs::default()).unwrap().entries, memo)
}

fn manifest(folder: &TempDir) -> Manifest {
    layers(folder, Memo::new()).hash().unwrap().0
}

#[test]
fn an_edit_a_new_file_or_a_removal_changes_at_most_two_small_layers() {
    let folder = TempDir::new().unwrap();
    for n in 0..200 {
        save(&folder, &format!("{}/{}/{n}.js", ["lib", NODE_MODULES][n % 2], n % 7), 300 * n);
    }
    save(&folder, "model", 5 << 20);
    let mut before = manifest(&folder);
    for (name, bytes) in
        [("main.js", 10), ("main.js", 2000), ("lib/0/0.js", 9000), ("lib/3/new", 1), ("lib/2/100.js", 0)]
    {
        match bytes {
            0 => fs::remove_file(folder.path().join(name)).unwrap(),
            _ => save(&folder, name, bytes),
        }
        let after = manifest(&folder);
        let new = Manifest { layers: after.layers.iter().filter(|it| !before.layers.contains(it)).cloned().collect() };
        assert!(after != before && new.layers.len() <= 2 && new.bytes() < 600_000, "{name}: {new:?}");
        before = after;
    }
}

#[test]
fn each_layer_is_a_tar_archive_of_whole_entries() {
    let (folder, copy) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let long = "längerer Name/".repeat(20) + "file";
    for (name, bytes) in [("empty", 0), (&long, 513), ("model", MAX_PIECE_BYTES as usize + 1)] {
        save(&folder, name, bytes);
    }
    std::os::unix::fs::symlink(&long, folder.path().join("link")).unwrap();
    let (original, pieces) = layers(&folder, Memo::new()).hash().unwrap();
    for layer in &original.layers {
        let tar = Vec::from_iter(layer.0.iter().map(|piece| pieces.read(piece).unwrap())).concat();
        tar::Archive::new(&*tar).unpack(copy.path()).unwrap();
    }
    assert_eq!(manifest(&copy), original);
}

#[test]
fn a_file_that_changes_before_it_is_hashed_or_sent_is_named() {
    let folder = TempDir::new().unwrap();
    save(&folder, "a", 3);
    save(&folder, "b", 3);
    let (mut listed, (manifest, pieces)) = (layers(&folder, Memo::new()), layers(&folder, Memo::new()).hash().unwrap());
    for content in ["other", ""] {
        fs::write(folder.path().join("b"), content).unwrap();
        for error in [listed.hash().err(), pieces.read(&manifest.layers[0].0[0]).err()] {
            assert!(error.unwrap().to_string().contains("/b` has changed"));
        }
    }
}

#[test]
fn a_zip_that_just_fits_is_not_taken_for_too_large_and_what_is_known_is_not_read_again() {
    let folder = TempDir::new().unwrap();
    save(&folder, "lib/data", 100_000);
    let entries = layers(&folder, Memo::new()).entries().to_vec();
    let (bytes, mut first) = (zip(&entries).unwrap().len() as u64, Layers::new(entries.clone(), Memo::new()));
    assert!(!first.zip_exceeds(bytes).unwrap());
    drop(folder);
    assert!(Layers::new(entries, first.memo()).zip_exceeds(bytes - 50).unwrap());
}

#[test]
fn patterns_mean_what_they_mean_to_git() {
    expect_patterns(&[
        ("*.sql", "a/.b.sql", "a.sqlite"),
        ("/data", "data/x", "lib/data/x"),
        ("./data", "data", "lib/data"),
        ("data/ ", "lib/data/x", "lib/data"),
        ("doc/*.md", "doc/a.md", "doc/a/b.md"),
        ("**/a/**/b", "a/x/y/b", "x/b"),
        ("a/**\n!a/b", "a/c", "a/b"),
        ("*.log\r\n!keep.log\r\n", "a.log", "keep.log"),
        ("#a\n\\#b", "#b", "#a"),
        ("\\[id].js", "[id].js", "i.js"),
        ("[^a]**.c", "bb.c", "ab.c"),
    ]);
}

#[test]
fn a_posix_class_matches_as_in_git() {
    expect_patterns(&[
        ("log[[:digit:]]", "a/log7", "a/logd]"),
        ("[![:digit:]].c", "a.c", "1.c"),
        ("[_[:upper:][:digit:]]*", "Makefile", "main.py"),
        ("*[[:cntrl:]]*", "a\tb", "aäb"),
    ]);
}

#[test]
fn braces_in_a_pattern_stand_for_themselves() {
    expect_patterns(&[("*.{a,b}", "x.{a,b}", "x.a"), ("{{name}", "{{name}", "name"), ("\\{a[}]", "{a}", "a")]);
}

#[test]
fn a_wildcard_stands_for_a_whole_letter() {
    expect_patterns(&[
        ("caf?", "café", "cafés"),
        ("[äü]l", "ül", "öl"),
        ("[а-я].md", "ж.md", "é.md"),
        ("ä*", "äb", "öb"),
    ]);
}

#[test]
fn a_pattern_may_have_untidy_ends() {
    expect_patterns(&[("a\t", "a", "b"), ("//a//", "a/x", "b/a/x"), ("a\\", "a", "b"), ("a\n!./a\n/\n!", "b/a", "a")]);
}

/// Each case has the lines, a file that they cover, and one that they spare.
fn expect_patterns(cases: &[(&str, &str, &str)]) {
    for (lines, covered, spared) in cases {
        let patterns = Patterns::default().and(lines.lines());
        assert!(patterns.cover(covered, false) && !patterns.cover(spared, false), "{lines}");
    }
}
