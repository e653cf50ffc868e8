//! Actions of several files.

use std::io::{Cursor, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use zip::write::{SimpleFileOptions, ZipWriter};

use super::fixtures::*;
use crate::support::Mesh;

/// An action of these files, as `wsk` sends it: without `binary`.
fn zipped(family: &str, main: &str, files: &[(&str, &str)]) -> Value {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (name, content) in files {
        zip.start_file(name, SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored)).unwrap();
        zip.write_all(content.as_bytes()).unwrap();
    }
    let mut action = source(family, &BASE64_STANDARD.encode(zip.finish().unwrap().into_inner()));
    action["exec"]["main"] = main.into();
    action
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_nodejs_archive_starts_at_index_js_at_the_main_of_package_json_or_at_a_named_file() {
    let mesh = Mesh::of(1);
    let beside = [
        ("node_modules/word/index.js", "module.exports = require('fs').readFileSync('data', 'utf8');"),
        ("data", "hi"),
    ];
    let common = "exports.main = exports.run = () => ({ word: require('word') });";
    let module = "import word from 'word'; export const main = () => ({ word });";
    for (main, files) in [
        ("", &[("index.js", common)][..]),
        ("run", &[("package.json", r#"{"main": "lib/app"}"#), ("lib\\app.js", common)]),
        ("lib/app.run", &[("lib/app.js", common)]),
        ("", &[("package.json", r#"{"type": "module"}"#), ("index.js", module)]),
        ("", &[("index.mjs", module)]),
    ] {
        put(&mesh[1], "actions/a", &zipped("nodejs", main, &[files, &beside].concat()));
        assert_eq!(mesh[1].run("a", &json!({})).result, json!({"word": "hi"}), "{files:?}");
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_python_archive_imports_the_modules_beside_it_and_those_of_its_virtualenv() {
    let mesh = Mesh::of(1);
    let files = [
        (
            "__main__.py",
            "import os, beside, lib\ndef run(args): return [beside.A, lib.B, os.environ['C']]\nassert __name__ != '__main__'",
        ),
        ("beside.py", "A = open('data').read()"),
        ("data", "a"),
        ("virtualenv/lib/python3.6/site-packages/lib/__init__.py", "B = 'b'"),
        ("virtualenv/bin/activate_this.py", "import os; os.environ['C'] = 'c'"),
    ];
    put(&mesh[1], "actions/a", &zipped("python", "run", &files));
    assert_eq!(mesh[1].run("a", &json!({})).result, json!(["a", "b", "c"]));
}

#[test]
#[ignore = "needs Python and Node.js"]
fn an_archive_that_can_not_be_loaded_fails_its_calls_with_the_cause() {
    let mesh = Mesh::of(1);
    for (action, words) in [
        (zipped("nodejs", "", &[("app/index.js", "")]), "either package.json or index.js at the root"),
        (zipped("python", "", &[("app/__main__.py", "")]), "__main__.py at its root, which has: app"),
        (zipped("python", "", &[("__main__.py", ""), ("virtualenv/x", "")]), "Invalid virtualenv"),
        (zipped("python", "", &[("../x", "")]), "`../x` leads out of its folder"),
        (source("nodejs", "UEsDBAAAAAAA"), "error uncompressing the action archive"),
    ] {
        put(&mesh[1], "actions/a", &action);
        let ran = mesh[1].invoke("a", &json!({}));
        assert_eq!(ran.record["response"]["status"], "action developer error");
        expect_words(ran.error(), &[words]);
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_large_archive_runs_at_a_node_that_joins_later_and_comes_back_as_it_was_sent() {
    let mut mesh = Mesh::of(1);
    let main = "import os\ndef main(args): return [os.path.getsize('data')]";
    let action = zipped("python", "", &[("__main__.py", main), ("data", &"x".repeat(8 << 20))]);
    put(&mesh[1], "actions/a", &action);
    mesh.add("n2");
    mesh.await_all_live();
    assert_eq!(mesh[2].run("a", &json!({})).result, json!([8 << 20]));
    assert!(mesh[2].get(&path("actions/a")).expect(200)["exec"]["code"] == action["exec"]["code"]);
    assert_eq!(mesh[2].get(&path("actions/a?code=false")).expect(200)["exec"]["binary"], true);
}
