//! Packages, sequences, web actions and folders in Embermesh's own commands.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;

use super::fixtures::*;
use super::web_client::request;
use crate::support::Mesh;

/// Runs a command that succeeds; returns what it printed on both streams.
#[track_caller]
fn run(mesh: &Mesh, line: &str) -> String {
    let output = mesh[1].cli(&line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap().trim().to_owned()
}

#[test]
fn packages_bindings_and_sequences_are_made_shown_and_deleted() {
    let mesh = Mesh::of(1);
    run(&mesh, "package create shop -p currency=EUR");
    run(&mesh, "action create shop/price builtin:echo");
    run(&mesh, "package bind shop uk");
    run(&mesh, "package update uk -p currency=GBP");
    run(&mesh, "action create both --sequence shop/price,uk/price");
    expect_words(&run(&mesh, "invoke both --result"), &["EUR", "GBP"]);
    expect_words(&run(&mesh, "invoke uk/price"), &["guest/shop/price", "GBP"]);
    expect_words(&run(&mesh, "package get uk"), &["/guest/shop", "price", "GBP"]);
    expect_words(&run(&mesh, "package list"), &["guest/shop", "guest/uk"]);
    assert_eq!(mesh[1].cli(&["package", "delete", "shop"]).status.code(), Some(4));
    run(&mesh, "package delete shop --force");
    let refused = mesh[1].cli(&["action", "update", "both", "--sequence", "shop/price"]);
    expect_words(&String::from_utf8_lossy(&refused.stderr), &["component does not exist", "`/guest/shop/price`"]);
}

#[test]
fn the_url_of_a_web_action_answers_with_the_secret_that_was_made_for_it() {
    let mesh = Mesh::of(1);
    let created = run(&mesh, "action create w builtin:echo --web true --web-secure true");
    let url = run(&mesh, "action get w --url");
    let path = url.strip_prefix(&format!("http://{}", mesh[1].settings.api)).unwrap();
    let status = |headers: &[&str]| request(&mesh[1], "GET", path, headers, b"").status;
    assert_eq!((status(&[]), status(&[created.split('`').nth(1).unwrap()])), (401, 204));
    run(&mesh, "action update w --web-secure false");
    assert_eq!(status(&[]), 204);
    run(&mesh, "action update w --web false");
    assert_eq!(status(&[]), 404);
}

#[test]
#[ignore = "needs Python and Node.js"]
fn a_folder_is_packed_and_what_is_left_out_is_named() {
    let mesh = Mesh::of(1);
    let folder = mesh.place.file("app");
    let main = "import os, lib.alias\ndef main(args): return [lib.alias.N, os.environ['A'], sorted(os.listdir())]";
    for (name, content) in [("__main__.py", main), ("real.py", "N = 7"), (".git/HEAD", ""), ("lib/__pycache__/x", "")] {
        fs::create_dir_all(folder.join(name).parent().unwrap()).unwrap();
        fs::write(folder.join(name), content).unwrap();
    }
    symlink(folder.join("real.py"), folder.join("lib/alias.py")).unwrap();
    symlink("..", folder.join("up")).unwrap();
    let said = run(&mesh, &format!("action create a {} --env A=b", folder.display()));
    expect_words(&said, &["python:3", "packed 2 files", "left out .git, up (a link", "lib/__pycache__"]);
    assert_eq!(
        mesh[1].run("a", &json!({})).result,
        json!([7, "b", ["__main__.py", "__pycache__", "lib", "main__.py", "real.py"]])
    );
}
