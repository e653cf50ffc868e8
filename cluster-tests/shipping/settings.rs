//! An app's settings in files: embermesh-app.toml, `--env-file` and a Procfile.

use serde_json::json;

use super::User;
use crate::support::{Mesh, expect_words};

const APP_FILE: &str = "f/embermesh-app.toml";

#[test]
#[ignore = "needs Python"]
fn options_override_the_apps_file_and_one_variable_changes_by_itself() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(
        "f/main.py",
        "import os\ndef main(args): return [*map(os.getenv, 'ABC'), args['n'], os.path.exists('vars')]",
    );
    user.saves("f/vars", "\u{feff}B=b\r\nexport C='c d'\r\n");
    user.saves(
        APP_FILE,
        "\u{feff}name = 'shop'\r\nmemory = 128\r\nenv-file = 'vars'\r\nparam.n = '1'\r\n[env]\r\nA = 1\r\nB = 'old'",
    );
    for (line, said, seen) in [
        ("cd f; embermesh deploy", "created", json!(["1", "b", "c d", "1", false])),
        ("embermesh deploy f -m 192 --env A=2", "memory 128 → 192", json!(["2", "b", "c d", "1", false])),
        ("embermesh action update shop --set-env B=3 --unset-env C", "variable C", json!(["2", "3", null, "1", false])),
    ] {
        expect_words(&user.types(0, line), &[said]);
        assert_eq!(mesh[1].run("shop", &json!({})).result, seen, "{line}");
    }
}

#[test]
fn a_mistake_in_the_apps_file_is_named_with_that_file() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for (text, code, words) in [
        ("memroy = 1", 2, "did you mean `memory`"),
        ("memory = 'much'", 2, "'much'"),
        ("\nmemory = 1GiB", 2, "line 2"),
        ("auth = 'a:b'", 2, "does not belong in a file"),
        ("secret.A = 'b'", 2, "takes no values"),
        ("[env]\npublic = false", 2, "move that line above [env]"),
        ("env.DB_PASSWORD = 'a'", 0, "secret set DB_PASSWORD"),
    ] {
        user.saves(APP_FILE, text);
        expect_words(&user.types(code, "embermesh deploy f --list"), &["embermesh-app.toml", words]);
    }
}

#[test]
fn a_command_that_is_typed_without_its_group_is_pointed_to() {
    let mesh = Mesh::of(1);
    for command in ["logs", "rollback", "list"] {
        expect_words(&User::of(&mesh).types(2, &format!("embermesh {command} a")), &[&format!("'action {command}'")]);
    }
}

#[test]
#[ignore = "needs Python"]
fn a_procfile_gives_the_command_until_an_option_does() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/Dockerfile", "FROM scratch");
    expect_words(&user.types(2, "embermesh deploy f"), &["docker build"]);
    user.saves("f/Procfile", "worker: true\r\nweb: python3 -m http.server $PORT\r\n");
    expect_words(&user.types(0, "embermesh deploy f"), &["`worker` is not run", "created"]);
    user.saves("f/Procfile", "web: ./start");
    user.saves("f/start", "#!/bin/sh\r\n");
    expect_words(&user.types(1, "chmod +x f/start; embermesh deploy f"), &["(CRLF): start"]);
    let said = user.types(0, "embermesh deploy f --run 'exec python3 -m http.server $PORT' && embermesh deploy f");
    expect_words(&said, &["unchanged"]);
}

#[test]
#[ignore = "needs Python"]
fn the_lines_of_a_procfile_may_be_written_for_bash() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/setup.sh", "MODULE=(http.server)");
    user.saves(
        "f/Procfile",
        "web: source setup.sh && python3 -m $MODULE $PORT\nrelease: source setup.sh && echo $MODULE",
    );
    expect_words(&user.types(0, "embermesh deploy f"), &["release: http.server", "created"]);
    expect_words(&user.types(0, "embermesh deploy f --release 'echo by $0'"), &["release: by /bin/sh"]);
}

#[test]
#[ignore = "needs Python"]
fn the_apps_file_is_packed_only_if_it_is_asked_for() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/main.py", "import os\ndef main(args): return [os.path.exists('embermesh-app.toml')]");
    user.saves(APP_FILE, "env.A = 1");
    for (options, is_packed) in [("", false), ("--exclude '!embermesh-app.toml'", true)] {
        user.types(0, &format!("embermesh deploy f {options}"));
        assert_eq!(mesh[1].run("f", &json!({})).result, json!([is_packed]));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_folder_that_has_only_the_apps_file_is_deployed_without_it() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(APP_FILE, "run = 'test ! -e embermesh-app.toml && exec python3 -m http.server $PORT'");
    expect_words(&user.types(0, "embermesh deploy f"), &["started on n1"]);
}

#[test]
fn a_python_environment_is_packed_if_the_command_uses_it() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/app.py", "");
    user.saves("f/venv/pyvenv.cfg", "");
    let is_packed = |run| user.types(0, &format!("embermesh deploy f --list --run '{run}'")).contains("pyvenv.cfg");
    assert_eq!(["python3 app.py", "PYTHONPATH=./venv/lib python3 app.py"].map(is_packed), [false, true]);
    user.saves("f/start.sh", ". venv/bin/activate");
    assert!(is_packed("sh ./start.sh"));
}

#[test]
fn a_variable_that_leads_into_a_missing_volume_is_refused() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves(APP_FILE, "run = 'true'\nenv.UPLOADS = '$EMBERMESH_VOLUME/uploads'");
    expect_words(&user.types(2, "embermesh deploy f"), &["UPLOADS names `$EMBERMESH_VOLUME`", "add --volume"]);
    user.types(3, "embermesh action get f");
}
