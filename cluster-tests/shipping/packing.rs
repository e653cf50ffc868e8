//! What the command packs of a folder, and how it ships a large one.

use std::fs;

use serde_json::json;

use super::User;
use crate::support::{Background, Mesh, expect_words, until};

fn code(number: u64) -> String {
    format!("import os\ndef main(args): return {{'code': {number}, 'bytes': os.path.getsize('model')}}\n")
}

fn listed(user: &User, options: &str) -> String {
    user.types(0, &format!("embermesh deploy f --list {options} 2>/dev/null | awk 'NR > 1 {{ printf \"%s \", $3 }}'"))
}

#[test]
#[ignore = "needs Python"]
fn a_large_folder_sends_only_what_has_changed_and_comes_back_as_an_archive_and_from_a_backup() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    let answer = |number| json!({"code": number, "bytes": 52 << 20});
    user.saves("f/main.py", &code(1));
    // No zip makes this smaller, but it is only one piece.
    user.types(0, "head -c 4M /dev/urandom > piece; for n in $(seq 13); do cat piece; done > f/model");
    expect_words(&user.types(0, "embermesh action create f f"), &["kB of 54 MB", "python:3"]);
    user.saves("f/main.py", &code(2));
    expect_words(&user.types(0, "embermesh deploy f"), &[" B of 54 MB", "updated"]);
    assert_eq!(mesh[1].run("f", &json!({})).result, answer(2));
    expect_words(&user.types(1, "embermesh action create g f --image runtime"), &["put it into the image"]);

    user.types(0, "embermesh action get f --code > f.tar && tar -xOf f.tar model | cmp - f/model");
    expect_words(&user.types(0, "embermesh deploy f.tar"), &["unchanged"]);

    user.types(0, "embermesh action update f --main main && embermesh export backup");
    let other = Mesh::of(1);
    let import = format!("embermesh --api {} import", other[1].settings.api);
    let damaged = format!("sed 's/\"piece\":\"..../\"piece\":\"AAAA/' backup | {import}");
    expect_words(&user.types(1, &damaged), &["guest/f is damaged"]);
    expect_words(&user.types(0, &format!("{import} backup && {import} backup")), &["imported 1,", "unchanged 1,"]);
    assert_eq!(other[1].run("f", &json!({})).result, answer(2));

    user.saves("f/model", "small");
    assert_eq!(user.types(0, "embermesh deploy f > said 2>&1 && embermesh action get f --code | head -c 2"), "PK");
    user.types(0, "embermesh import --overwrite backup");
    assert_eq!(mesh[1].run("f", &json!({})).result, answer(2));
}

#[test]
fn files_can_be_excluded_and_listed_and_what_git_ignores_or_a_link_hides_is_named() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for name in "index.js dist/a.js node_modules/a lib/key dump.sql notes.md .cache/a ../hub/blob".split(' ') {
        user.saves(&format!("f/{name}"), "");
    }
    user.saves(".gitignore", "node_modules\ndist/\n/f/*.sql\n");
    user.saves("f/lib/.gitignore", "/key");
    user.types(0, "mkdir .git hub/v1 && ln -s ../blob hub/v1/weights && ln -s .. hub/v1/up && ln -s ../hub/v1 f/model");
    expect_words(
        &user.types(0, "embermesh deploy f --list"),
        &["left out .cache", "left out what git ignores: dump.sql, lib/key\n", "left out: model; --follow-links"],
    );
    user.saves("f/.embermeshignore", "\u{feff}lib/\r\n*.sql\r\n!.cache\r\n");
    assert_eq!(
        listed(&user, "--exclude '*.md' --follow-links"),
        ".cache/a dist/a.js index.js model/weights node_modules/a "
    );
    expect_words(&user.types(1, "embermesh deploy f --list --exclude '[a'"), &["`[a` of --exclude is no pattern"]);
    user.types(3, "embermesh action get f");
}

#[test]
#[ignore = "needs Python"]
fn after_any_number_of_watched_saves_a_rollback_goes_to_the_version_before_them() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/main.py", &code(1));
    user.types(0, "touch f/model said && embermesh deploy f");
    let _watch = Background::start(&mut user.shell("exec embermesh deploy f --watch > said 2>&1"));
    let says = |words: &str| until(words, || fs::read_to_string(user.home.join("said")).unwrap().contains(words));
    says("unchanged");
    for number in 2..=4 {
        user.saves("f/main.py", &code(number));
        says(&format!("version 0.0.{number}"));
    }
    assert_eq!(user.types(0, "embermesh action history f").lines().count(), 3);
    user.types(0, "embermesh action rollback f");
    assert_eq!(mesh[1].run("f", &json!({})).number("code"), 1);
}

#[test]
fn nothing_private_is_packed_unasked() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for name in
        "py/pyvenv.cfg c/conda-meta/a virtualenv/pyvenv.cfg .aws/config dump/a ../.config/embermesh/contexts.toml"
            .split(' ')
    {
        user.saves(&format!("f/{name}"), "");
    }
    user.saves("f/notes", "-----BEGIN OPENSSH PRIVATE KEY-----");
    user.saves("f/.dockerignore", "dump");
    user.types(0, "ln -s ../.config/embermesh/contexts.toml f/link");
    assert_eq!(listed(&user, "--follow-links"), ".dockerignore virtualenv/pyvenv.cfg ");
    expect_words(
        &user.types(0, "embermesh deploy f --list"),
        &["may hold secrets: .aws, notes;", "left out what .dockerignore ignores: dump"],
    );
    let asked = "--exclude '!notes' --exclude '!dump'";
    assert_eq!(listed(&user, asked), ".dockerignore dump/a notes virtualenv/pyvenv.cfg ");
    expect_words(&user.types(2, "embermesh deploy . --list"), &["home folder"]);
    let said = user.types(0, "embermesh deploy . --list --allow-home --exclude '!contexts.toml'");
    expect_words(&said, &["contexts.toml (keys of a mesh)"]);
}

#[test]
#[ignore = "needs Node.js with npm"]
fn no_way_of_packing_a_folder_ships_its_private_files() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(".config/git/ignore", "*.sql");
    user.saves("f/.gitignore", "dist");
    user.saves(
        "f/package.json",
        r#"{"scripts": {"prepare": "mkdir -p dist; cp .env dump.sql dist; touch dist/built"}}"#,
    );
    user.saves("f/index.js", "exports.main = () => ['.', 'dist'].flatMap(it => require('fs').readdirSync(it));");
    user.types(0, "cd f; mkdir dist; touch .env dump.sql dist/built");
    for line in ["action create f f", "action update f f", "deploy f", "deploy f --install"] {
        expect_words(&user.types(0, &format!("npm_config_offline=true embermesh {line}")), &["dump.sql", ".env"]);
        let files = mesh[1].run("f", &json!({})).result.to_string();
        assert!(files.contains("built") && !files.contains(".env") && !files.contains(".sql"), "{line}: {files}");
    }
}

#[test]
fn a_checkout_that_a_pipeline_has_made_its_home_is_packed() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/main.py", "");
    expect_words(&user.types(0, "HOME=$PWD/f embermesh deploy f --list"), &["main.py"]);
}

#[test]
#[ignore = "needs Node.js with npm"]
fn a_build_keeps_its_code_and_loses_the_copied_data_in_a_folder_with_an_ignored_name() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/.gitignore", "dist\n/uploads");
    user.saves("f/package.json", r#"{"scripts": {"prepare": "mkdir -p dist; cp -r src/uploads uploads dist"}}"#);
    user.saves("f/index.js", "exports.main = () => require('fs').readdirSync('dist/uploads');");
    user.saves("f/src/uploads/route.js", "");
    user.saves("f/uploads/passport.png", "");
    user.types(0, "npm_config_offline=true embermesh deploy f --install");
    assert_eq!(mesh[1].run("f", &json!({})).result, json!(["route.js"]));
}
