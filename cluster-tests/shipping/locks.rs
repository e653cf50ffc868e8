//! Lock files and installed programs, with the real uv, Poetry and pip, and two indexes that have the same package.

use std::fs;

use serde_json::json;

use super::User;
use super::install::save_python_package;
use crate::support::{Background, Mesh, expect_words, soon};

const PROJECT: &str = "[project]\nname = 'f'\nversion = '1'\nrequires-python = '>=3.8'\ndependencies = ['acme']\n";

/// Returns the server, and the URL of the private index. pip's own index is the public one.
fn serve_indexes(user: &mut User) -> (Background, String) {
    user.saves("index.py", include_str!("index.py"));
    user.saves("f/main.py", "import acme\ndef main(args): return {'origin': acme.ORIGIN}");
    let server = Background::start(&mut user.shell("exec python3 index.py 2> /dev/null"));
    let port: u16 = soon("the indexes are served", || fs::read_to_string(user.home.join("port")).ok()?.parse().ok());
    user.variables.push(("PIP_INDEX_URL".into(), format!("http://127.0.0.1:{port}/public")));
    user.variables.push(("UV_PYTHON_DOWNLOADS".into(), "never".into()));
    (server, format!("http://127.0.0.1:{port}/private"))
}

#[test]
#[ignore = "needs Python and uv"]
fn a_package_comes_from_the_index_that_uv_has_locked_or_the_command_refuses() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let (_server, private) = serve_indexes(&mut user);
    user.saves("f/pyproject.toml", PROJECT);
    user.saves("f/uv.toml", &format!("index-url = '{private}'"));
    expect_words(&user.types(1, "embermesh deploy f --install"), &["does not follow `index-url` of uv.toml"]);
    let said = user.types(0, "cd f; echo acme > requirements.txt; uv run embermesh deploy . --install");
    expect_words(&said, &["requirements.txt is not followed"]);
    assert_eq!(mesh[1].run("f", &json!({})).text("origin"), "private");
    expect_words(&user.types(1, "PATH=${PATH%%:*} embermesh deploy f"), &["only uv can follow uv.lock"]);
    user.saves("f/pyproject.toml", &PROJECT.replace("3.8", "3.99"));
    expect_words(&user.types(1, "embermesh deploy f"), &["asks for Python >=3.99, and the nodes have 3."]);
}

#[test]
#[ignore = "needs Python and uv"]
fn a_member_of_a_workspace_follows_the_roots_lock_and_gets_the_edits_of_its_sibling() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    save_python_package(&mut user);
    user.variables.push(("UV_OFFLINE".into(), "1".into()));
    user.saves("pyproject.toml", "[tool.uv]\nworkspace.members = ['f', 'common']\nsources.common.workspace = true");
    user.saves("f/pyproject.toml", &PROJECT.replace("acme", "common"));
    user.saves("f/main.py", "import common\ndef main(args): return {'rate': common.RATE}");
    user.types(0, r#"printf "\n[project]\nname = 'common'\nversion = '1'" >> common/pyproject.toml"#);
    expect_words(&user.types(0, "! embermesh deploy f --install && uv lock"), &["does not follow `tool.uv.sources`"]);
    for rate in [7, 19] {
        user.types(0, &format!("echo RATE = {rate} > common/common.py; embermesh deploy f --install"));
        assert_eq!(mesh[1].run("f", &json!({})).number("rate"), rate);
    }
}

#[test]
#[ignore = "needs Python with pip, and Poetry 2"]
fn poetrys_lock_needs_no_plugin_and_a_file_with_another_hash_is_refused() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let (_server, private) = serve_indexes(&mut user);
    user.saves("f/pyproject.toml", &format!("{PROJECT}[[tool.poetry.source]]\nname = 'own'\nurl = '{private}'"));
    user.types(0, "cd f; POETRY_VIRTUALENVS_CREATE=false poetry lock && embermesh deploy . --install");
    assert_eq!(mesh[1].run("f", &json!({})).text("origin"), "private");
    expect_words(&user.types(1, "rm -r private; embermesh deploy f --reinstall"), &["DO NOT MATCH THE HASHES"]);
}

#[test]
#[ignore = "needs Python with pip, and uv"]
fn an_installed_program_starts_only_because_it_finds_its_data_and_its_scripts_as_in_a_virtual_environment() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let (_server, private) = serve_indexes(&mut user);
    user.saves("f/pyproject.toml", PROJECT);
    user.saves("f/src/shop.py", "");
    let by_pip =
        user.types(0, "uv venv && . .venv/bin/activate && embermesh deploy f --install --run 'bin/acme $PORT'");
    expect_words(&by_pip, &["created", "started on n1"]);
    let by_uv =
        user.types(0, &format!("cd f; UV_DEFAULT_INDEX={private} uv run embermesh deploy . --run 'acme $PORT'"));
    expect_words(&by_uv, &["installing", "started on n1"]);
}

#[test]
#[ignore = "needs Python with pip, and uv"]
fn a_lock_of_public_packages_that_cannot_be_followed_refuses_nothing() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let _server = serve_indexes(&mut user);
    user.saves("f/pyproject.toml", PROJECT);
    for (lock, line) in [
        ("pdm.lock", "PATH=${PATH%%:*}:/usr/bin"),
        ("pylock.toml", "sed -i s/3.8/3.99/ f/pyproject.toml;"),
        ("uv.lock", "sed -i s/3.99/3.8/ f/pyproject.toml; echo acme > f/requirements.txt;"),
    ] {
        user.saves(&format!("f/{lock}"), "name = \"acme\"");
        let said = user.types(0, &format!("{line} embermesh deploy f --install && rm f/{lock}"));
        expect_words(&said, &[&format!("{lock} is not followed")]);
    }
}

#[test]
#[ignore = "needs Python with pip"]
fn a_lock_without_its_tool_yields_to_dependencies_that_give_its_own_packages_by_url() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    save_python_package(&mut user);
    user.saves("common/common.py", "");
    user.saves("f/main.py", "import common\ndef main(args): return {}");
    user.saves("f/pdm.lock", "[[package]]\nname = \"common\"\npath = \"../common\"");
    user.saves(
        "f/pyproject.toml",
        &PROJECT.replace("acme", &format!("common @ file://{}/common", user.home.display())),
    );
    expect_words(&user.types(0, "embermesh deploy f --install"), &["pdm.lock is not followed"]);
}

#[test]
#[ignore = "needs Python with pip, and uv"]
fn no_lock_overrides_the_version_that_a_requirements_txt_asks_for() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let (_server, private) = serve_indexes(&mut user);
    user.variables.push(("UV_DEFAULT_INDEX".into(), private.clone()));
    user.saves("f/pyproject.toml", PROJECT);
    user.saves("f/base.txt", "acme>=2");
    user.saves("f/requirements.txt", &format!("-i ${{PIP_INDEX_URL}}\n--extra-index-url {private}\n-r base.txt"));
    expect_words(&user.types(1, "cd f; uv lock; embermesh deploy . --install"), &["asks for `acme>=2`, which uv.lock"]);
    user.saves("f/requirements.txt", &format!("--index-url {private}\nacme"));
    expect_words(&user.types(0, "embermesh deploy f --install"), &["uv.lock is not followed"]);
}

#[test]
#[ignore = "needs Python with pip"]
fn markers_are_judged_for_the_nodes_python_and_not_the_users() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    let _server = serve_indexes(&mut user);
    user.saves("newer/sitecustomize.py", "import platform\nplatform.python_version = lambda: '3.99.0'");
    user.saves("f/requirements.txt", "acme; python_full_version < '3.99'\nmissing; python_full_version >= '3.99'");
    user.types(0, "PYTHONPATH=$PWD/newer embermesh deploy f --install");
    assert_eq!(mesh[1].run("f", &json!({})).text("origin"), "public");
}
