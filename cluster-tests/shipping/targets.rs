//! A deployment changes only the action that is meant, and a service keeps its kind and its commands.

use serde_json::{Value, json};

use super::User;
use crate::support::{Mesh, expect_words};

const SERVE: &str = "exec python3 -m http.server $PORT";
const APP_FILE: &str = "shop/embermesh-app.toml";
const PROCFILE: &str = "shop/Procfile";

fn service(user: &User, name: &str) -> Value {
    let action: Value = serde_json::from_str(&user.types(0, &format!("embermesh action get {name} -o json"))).unwrap();
    action["exec"]["service"].clone()
}

#[test]
#[ignore = "needs Python"]
fn a_folder_replaces_the_service_of_another_project_only_if_that_is_named() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for (clone, repository) in [("a", "shop"), ("b", "shop"), ("c", "blog")] {
        user.saves(
            &format!("{clone}/.git/config"),
            &format!("[remote \"origin\"]\nurl = git@git.example:{repository}"),
        );
        user.saves(&format!("{clone}/web/index.html"), clone);
    }
    user.types(0, &format!("embermesh deploy a/web --run '{SERVE}' && embermesh deploy b/web"));
    let refusal = ["was deployed from git.example/shop/web", "add --name web"];
    expect_words(&user.types(4, "embermesh deploy c/web"), &refusal);
    user.saves("c/web/embermesh-app.toml", "name = 'web'");
    expect_words(&user.types(4, "embermesh deploy c/web --force"), &refusal);
    expect_words(&user.types(0, "embermesh deploy b/web"), &["unchanged"]);
    expect_words(&user.types(0, "embermesh deploy c/web --name web"), &["warning: the action web was", "updated"]);
    user.types(0, "embermesh deploy c/web");
}

#[test]
#[ignore = "needs Python"]
fn a_function_is_not_replaced_by_a_file_of_the_same_name_from_another_project() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for project in ["shop", "blog"] {
        user.saves(&format!("{project}/hook.py"), &format!("def main(args): return ['{project}']"));
    }
    user.types(0, "embermesh deploy shop/hook.py");
    expect_words(&user.types(4, "embermesh deploy blog/hook.py"), &["~/shop/hook", "~/blog/hook"]);
    assert_eq!(mesh[1].run("hook", &json!({})).result, json!(["shop"]));
}

#[test]
#[ignore = "needs Python"]
fn a_site_becomes_something_else_only_if_it_is_named() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(PROCFILE, &format!("web: {SERVE}\nworker: exec sleep 999"));
    user.types(0, "embermesh deploy shop");
    user.saves("shop/main.py", "def main(args): return {}");
    for options in ["--worker", "--tcp --port 7000", "--image nginx --no-upload", "--kind python:default"] {
        let said = user.types(4, &format!("embermesh deploy shop {options}"));
        expect_words(&said, &["the web service shop exists", "add --name shop"]);
    }
    user.types(0, "embermesh deploy shop");
    assert_eq!(service(&user, "shop"), json!({"run": SERVE}));
    user.types(0, "embermesh deploy shop --name shop --worker");
    assert_eq!(service(&user, "shop"), json!({"run": "exec sleep 999", "worker": true}));
}

#[test]
#[ignore = "needs Python"]
fn a_worker_never_gets_the_command_or_the_release_of_its_servers_file() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(APP_FILE, &format!("name = 'shop'\nrun = '{SERVE}'\nrelease = 'true'\npublic = true"));
    expect_words(&user.types(2, "embermesh deploy shop --name jobs --worker"), &["has no command", "is a server's"]);
    user.saves(PROCFILE, "worker: exec sleep 998");
    user.types(0, "embermesh deploy shop --name jobs --worker");
    assert_eq!(service(&user, "jobs"), json!({"run": "exec sleep 998", "worker": true}));
    user.saves(PROCFILE, "worker: exec sleep 999");
    user.types(0, "embermesh deploy shop --name jobs");
    assert_eq!(service(&user, "jobs"), json!({"run": "exec sleep 999", "worker": true}));
    user.types(0, &format!("echo 'web: {SERVE}' > {PROCFILE}"));
    expect_words(&user.types(2, "embermesh deploy shop --name jobs"), &["`worker` line, which is gone"]);
}

#[test]
#[ignore = "needs Python"]
fn a_second_server_from_one_folder_keeps_its_own_command() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(APP_FILE, "run = 'exit 1 $PORT'");
    user.types(0, &format!("embermesh deploy shop --name admin --run '{SERVE}'"));
    expect_words(&user.types(0, "embermesh deploy shop --name admin"), &["keeps its command", "unchanged"]);
}

#[test]
#[ignore = "needs Python"]
fn the_procfiles_release_is_followed_through_edits_and_only_by_the_server() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    let releases_of = |line: &str, options: &str| {
        user.saves(PROCFILE, &format!("web: {SERVE}\r\nworker: exec sleep 999\r\n{line}"));
        let said = user.types(0, &format!("embermesh deploy shop {options}"));
        said.lines().filter_map(|line| line.strip_prefix("release: ")).collect::<String>()
    };
    assert_eq!(releases_of("", ""), "");
    assert_eq!(releases_of("release: echo one", ""), "one");
    assert_eq!(releases_of("release: echo one", "--name jobs --worker"), "");
    assert_eq!(releases_of("release: echo two", ""), "two");
    assert_eq!(releases_of("# release: echo two", ""), "");
    assert_eq!(releases_of("release: echo three", "--release 'echo own'"), "own");
    assert_eq!(releases_of("release: echo four", ""), "own");
    assert_eq!(releases_of("release: echo five", "--release none"), "");
    assert_eq!(releases_of("release: echo six", ""), "");
    expect_words(&user.types(0, "embermesh deploy shop"), &["the worker jobs keeps its code"]);

    // The refusal is stored although nothing else changes.
    user.saves("shop/index.html", "");
    assert_eq!(releases_of("release: echo seven", "--exclude Procfile --release 'echo seven'"), "seven");
    assert_eq!(releases_of("", "--exclude Procfile"), "");
    assert_eq!(releases_of("release: echo eight", "--exclude Procfile --release none"), "");
    assert_eq!(releases_of("release: echo eight", "--exclude Procfile"), "");
}

#[test]
fn a_change_of_what_actions_share_names_them_first() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.types(0, "echo hush | embermesh secret set DB && embermesh package create p");
    user.types(0, "for name in p/a p/b; do embermesh action create $name builtin:echo --secret DB; done");
    // No value comes, so the note is there before anything has changed.
    expect_words(&user.types(1, "embermesh secret set DB"), &["replaces the value of DB for p/a, p/b"]);
    expect_words(&user.types(0, "embermesh package update p --env A=1"), &["the actions of p inherit: a, b"]);
}
