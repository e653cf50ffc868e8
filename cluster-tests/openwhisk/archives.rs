//! Actions of several files.

use std::io::{Cursor, Write};
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use zip::write::{SimpleFileOptions, ZipWriter};

use super::fixtures::*;
use crate::support::Mesh;

/// An action of these files, as `wsk` sends it: without `binary`.
pub(crate) fn zipped(family: &str, main: &str, files: &[(&str, &str)]) -> Value {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (name, content) in files {
        zip.start_file(name, SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored)).unwrap();
        zip.write_all(content.as_bytes()).unwrap();
    }
    let mut action = source(family, &BASE64_STANDARD.encode(zip.finish().unwrap().into_inner()));
    action["exec"]["main"] = main.into();
    action
}

/// The zip with `~~` in its names replaced, as Windows writes letters: in a code page that it does not name.
fn in_code_page(mut action: Value, letters: &[u8; 2]) -> Value {
    let mut zip = BASE64_STANDARD.decode(action["exec"]["code"].as_str().unwrap()).unwrap();
    while let Some(at) = zip.windows(3).position(|bytes| bytes == b"r~~") {
        zip[at + 1..at + 3].copy_from_slice(letters);
    }
    action["exec"]["code"] = BASE64_STANDARD.encode(zip).into();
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
        ("user.v2.run", &[("user.js", ""), ("user.v2.js", common)]),
        ("", &[("index.js", "exports.main = () => ({ word: require.main.require('word') });")]),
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
fn a_python_file_may_have_the_name_of_a_module_that_only_the_launcher_needs() {
    let mesh = Mesh::of(1);
    for def in ["def", "async def"] {
        let main = format!("import queue\n{def} main(args):\n    import token\n    return [queue.N, token.N]");
        let mut action = zipped("python", "", &[("__main__.py", &main), ("queue.py", "N = 1"), ("token.py", "N = 2")]);
        action["limits"]["concurrency"] = 2.into();
        put(&mesh[1], "actions/a", &action);
        assert_eq!(mesh[1].run("a", &json!({})).result, json!([1, 2]));
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn an_archive_runs_however_it_was_packed_and_tells_its_kind() {
    let mesh = Mesh::of(1);
    let files = r#"mkdir my.app && cd my.app && echo new > a..b
        if [ $0 = py ]; then echo "def main(_): return [open('a..b').read()]" > __main__.py
        else echo "exports.main = () => [require('fs').readFileSync('a..b', 'utf8')]" > index.js; fi"#;
    for (number, pack) in [
        "cd .. && touch .DS_Store && python3 -m zipfile -c a my.app .DS_Store",
        "cd .. && tar czf a ./my.app",
        "tar cf ../a .",
        "tar czf ../a . a..b",
        "ln -s a..b l && mv a..b ../b && echo old > a..b && ln a..b h && tar cf ../t . && mv ../b a..b && tar rf ../t . && gzip < ../t > ../a",
    ]
    .into_iter()
    .enumerate()
    {
        for language in ["py", "js"] {
            let (folder, name) = (tempfile::tempdir().unwrap(), format!("{language}{number}"));
            let mut shell = Command::new("sh");
            shell.args(["-ec", &format!("{files}\n{pack}"), language]).current_dir(&folder);
            assert!(shell.status().unwrap().success(), "{pack}");
            let created = mesh[1].cli(&["action", "create", &name, folder.path().join("a").to_str().unwrap()]);
            assert!(created.status.success(), "{pack}: {created:?}");
            assert_eq!(mesh[1].run(&name, &json!({})).result, json!(["new\n"]), "{pack}");
        }
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn files_from_windows_and_macos_have_the_names_that_the_code_uses() {
    let mesh = Mesh::of(1);
    let main = "import os\ndef main(_): return [p + '/' + n for p, _, all in os.walk('d') for n in all if not os.system(p + '/' + n)]";
    let (script, apple) = ("#!/bin/sh\n", "\0\x05\x16\x07");
    for (files, found) in [
        (&[("app\\d\\gr~~e.sh", script), ("/", "")][..], "d/größe.sh"),
        (&[("app/d/u\u{308}/e\u{301}", script), ("__MACOSX/app/._d", apple), ("app/d/._x", apple)], "d/ü/é"),
        (&[("app/d/u\u{308}", script), ("app/index.json", r#"["u\u0308"]"#)], "d/u\u{308}"),
        (&[("app/d/表", script)], "d/表"),
    ] {
        let action = zipped("python", "", &[files, &[("app/__main__.py", main)]].concat());
        put(&mesh[1], "actions/a", &in_code_page(action, b"\x94\xe1"));
        assert_eq!(mesh[1].run("a", &json!({})).result, json!([found]));
    }
}

#[test]
fn code_that_can_not_work_is_refused_with_the_cause() {
    let mesh = Mesh::of(1);
    let mut huge = b"data".to_vec();
    huge.resize(512, 0);
    huge[124..135].copy_from_slice(b"04100000000");
    huge[257..262].copy_from_slice(b"ustar");
    let sum = huge.iter().map(|byte| u32::from(*byte)).sum::<u32>() + 8 * u32::from(b' ');
    huge[148..154].copy_from_slice(format!("{sum:06o}").as_bytes());
    for (action, words) in [
        (
            zipped("python", "", &[("a/__main__.py", ""), ("b.py", "")]),
            "at its top, or in its only folder; it has a, b.py",
        ),
        (zipped("nodejs", "", &[("package.json", "{}"), ("app.js", "")]), "needs index.js"),
        (zipped("nodejs", "", &[("package.json", r#"{"main": "dist/app.js"}"#)]), "lacks `dist/app.js`"),
        (zipped("python", "", &[("../x", "")]), "`../x` leads out of its folder"),
        (zipped("python", "", &[("x", ""), ("x/y", "")]), "`x` is both a folder and a file"),
        (zipped("python", "", &[(&"表".repeat(86), "")]), "at most 255 bytes"),
        (in_code_page(zipped("python", "", &[("r~~.txt", "")]), b"\xa4\xa0"), "unknown code page"),
        (zipped("native", "", &[("exec", "")]), "is a zip archive"),
        (source("nodejs", "UEsDBAAAAAAA"), "can't be unpacked"),
        (source("nodejs", "UmFyIQ=="), "a rar archive"),
        (source("python", &BASE64_STANDARD.encode(huge)), "unpacks to more than 512 MB"),
    ] {
        expect_words(&refused(&mesh[1], "actions/a", &action, 400), &[words]);
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn an_error_names_the_file_and_line_or_what_a_native_module_is_built_for() {
    let mesh = Mesh::of(1);
    let python = |code, file, content| zipped("python", "", &[("__main__.py", code), (file, content)]);
    let nodejs = |code, file, content| zipped("nodejs", "", &[("index.js", code), (file, content)]);
    let copy_python =
        "open('p/fast.cpython-36m.so', 'wb').write(open('/proc/self/exe', 'rb').read(64))\nfrom p import fast";
    let x86 = format!("\x7fELF{:14}\x03\0", "");
    for (action, words) in [
        (python("\n1 / 0", "token.py", ""), "__main__.py\", line 2"),
        (python(copy_python, "p/__init__.py", ""), "p/fast.cpython-36m.so is built for another Python (cpython-36m)"),
        (python("import fast", "fast.abi3.so", &x86), "fast.abi3.so is built for another processor (x86)"),
        (python("import fast", "fast.cp312-win_amd64.pyd", "MZ"), "is built for Windows"),
        (nodejs("require('./a.node')", "a.node", &x86), "a.node is built for another processor (ia32)"),
        (nodejs("require('./a.node')", "a.node", "MZ"), "a.node is built for Windows"),
        (nodejs("require('./A')", "a.js", ""), "upper and lower case"),
        (nodejs("import './a.mjs';", "a.mjs", "\n1 +* 2"), "a.mjs:2"),
    ] {
        put(&mesh[1], "actions/a", &action);
        expect_words(mesh[1].invoke("a", &json!({})).error(), &[words]);
    }
}

#[test]
#[ignore = "needs Python and Node.js"]
fn an_ecmascript_module_that_its_own_imports_import_is_loaded_once() {
    let mesh = Mesh::of(1);
    let main = "import './b.mjs'; globalThis.n = (globalThis.n ?? 0) + 1; export const main = () => [globalThis.n];";
    for package in ["{}", r#"{"type": "module"}"#] {
        let files = [("lib/a.js", main), ("lib/b.mjs", "import './a.js';"), ("lib/package.json", package)];
        put(&mesh[1], "actions/a", &zipped("nodejs", "lib/a.main", &files));
        assert_eq!(mesh[1].run("a", &json!({})).result, json!([1]));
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

/// Says whether its module came compiled, and what its data file held. Then it changes that file, or the one that it is told.
pub(crate) fn with_module() -> Value {
    let main = "import os
compiled = os.path.isdir('lib/__pycache__')
from lib import module
def main(args):
    data = open('lib/data').read()
    if 'spoil' in args: os.chmod(args['spoil'], 0o644)
    open(args.get('spoil', 'lib/data'), 'w').write('changed')
    shared = compiled and os.stat(module.__spec__.cached).st_nlink > 1
    return [shared, data, module.WORD]";
    zipped("python", "", &[("__main__.py", main), ("lib/module.py", "WORD = 'own'"), ("lib/data", "packed")])
}

#[test]
#[ignore = "needs Python"]
fn containers_of_one_namespace_share_an_archives_bytecode_but_nothing_that_they_change() {
    let mesh = Mesh::of(1);
    for (action, params, compiled) in [
        ("shop/actions/first", json!({}), false),
        ("shop/actions/second", json!({}), true),
        ("bank/actions/first", json!({}), false),
        ("shop/actions/spoils", json!({"spoil": "lib/module.py"}), true),
        ("bank/actions/second", json!({}), true),
        ("shop/actions/after", json!({}), false),
    ] {
        let path = format!("/api/v1/namespaces/{action}");
        mesh[1].put(&path, &with_module()).expect(200);
        let result = mesh[1].post(&format!("{path}?blocking=true&result=true"), &params).expect(200);
        assert_eq!(result, json!([compiled, "packed", "own"]), "{action}");
    }
}
