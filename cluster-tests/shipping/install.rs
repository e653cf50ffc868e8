//! `deploy --install`, with the real pip and npm and packages in files.

use serde_json::json;

use super::User;
use crate::support::{Mesh, expect_words};

#[test]
#[ignore = "needs Python with pip"]
fn pip_takes_the_wheel_for_the_nodes_processor_and_leaves_the_folder_alone() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for processor in ["s390x", std::env::consts::ARCH] {
        user.saves("built.py", &format!("processor = '{processor}'"));
        user.saves("built-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: built\nVersion: 1\n");
        user.saves("built-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: false\n");
        user.saves("built-1.dist-info/RECORD", "");
        user.types(
            0,
            &format!(
                "python3 -m zipfile -c built-1-py3-none-manylinux_2_12_{processor}.whl built.py built-1.dist-info"
            ),
        );
    }
    user.saves("f/__main__.py", "import built\ndef main(args): return {'for': built.processor}");
    expect_words(&user.types(2, "embermesh deploy f --install"), &["requirements.txt"]);
    user.saves("f/requirements.txt", "--no-index\n--find-links ..\nbuilt\n");
    // `linux32` makes the user's machine look like another than the node's.
    expect_words(&user.types(0, "linux32 embermesh deploy f --install"), &["created"]);
    assert_eq!(mesh[1].run("f", &json!({})).text("for"), std::env::consts::ARCH);
    expect_words(&user.types(0, "embermesh deploy f --install"), &["unchanged"]);
    assert_eq!(user.types(0, "ls f"), "__main__.py\nrequirements.txt\n");
}

#[test]
#[ignore = "needs Node.js with npm"]
fn npm_installs_the_dependencies_in_place_of_the_folders_own_modules() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/.npmrc", "offline=true");
    user.saves("f/package.json", r#"{"dependencies": {"word": "file:vendor"}}"#);
    user.saves("f/vendor/package.json", r#"{"name": "word", "version": "1.0.0"}"#);
    user.saves("f/vendor/index.js", "exports.word = 'fresh';");
    user.saves("f/node_modules/word/index.js", "exports.word = 'stale';");
    user.saves("f/index.js", "exports.main = () => require('word');");
    user.types(0, "embermesh deploy f --install");
    assert_eq!(mesh[1].run("f", &json!({})).text("word"), "fresh");
    user.saves("f/package.json", "{");
    expect_words(&user.types(1, "embermesh deploy f --install"), &["npm ended with", "nothing was changed"]);
}
