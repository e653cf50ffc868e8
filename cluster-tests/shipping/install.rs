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
    let overview: serde_json::Value = serde_json::from_str(&user.types(0, "embermesh top -o json")).unwrap();
    assert_eq!(overview["events"], json!([]), "the look at the platform is no lost container");
    expect_words(&user.types(0, "embermesh deploy f --reinstall"), &["installing", "unchanged"]);
    assert_eq!(user.types(0, "ls f"), "__main__.py\nrequirements.txt\n");
}

#[test]
#[ignore = "needs Node.js with npm"]
fn npm_installs_the_dependencies_in_place_of_the_folders_own_modules() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    user.saves("f/.npmrc", "offline=true");
    user.saves("f/package.json", r#"{"dependencies": {"word": "file:vendor"}}"#);
    user.saves("f/.embermeshignore", "vendor\n.npmrc");
    user.saves("f/vendor/package.json", r#"{"name": "word", "version": "1.0.0"}"#);
    user.saves("f/vendor/index.js", "exports.word = 'fresh';");
    user.saves("f/node_modules/word/index.js", "exports.word = 'stale';");
    user.saves("f/index.js", "exports.main = () => require('word');");
    user.types(0, "embermesh deploy f --install");
    assert_eq!(mesh[1].run("f", &json!({})).text("word"), "fresh");
    expect_words(&user.types(0, "touch f/yarn.lock; embermesh deploy f"), &["yarn.lock is not followed"]);
    user.saves("f/yarn.lock", "\"@own/a@1\":\n  resolved \"https://ada:pw@own.example/@own/a/-/a-1.tgz#0\"\n");
    expect_words(
        &user.types(1, "embermesh deploy f"),
        &["yarn.lock", "a stranger's packages for those of own.example"],
    );
    user.types(0, r"printf '\n@own:registry=https://own.example/' >> f/.npmrc; embermesh deploy f");
    user.saves("f/package.json", "{");
    expect_words(&user.types(1, "embermesh deploy f --exclude yarn.lock"), &["npm ended with", "nothing was changed"]);
}

/// Saves the package `common` with a build backend of its own, so that pip needs no index.
pub(super) fn save_python_package(user: &mut User) {
    let backend = r#"import os, zipfile
def build_wheel(folder, config_settings=None, metadata_directory=None):
    os.makedirs("build")
    with zipfile.ZipFile(folder + "/common-1-py3-none-any.whl", "w") as wheel:
        wheel.write("common.py", "deep/common.py")
        wheel.writestr("common.pth", "deep")
        wheel.writestr("common-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: common\nVersion: 1\n")
        wheel.writestr("common-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("common-1.dist-info/RECORD", "")
    return "common-1-py3-none-any.whl"
"#;
    user.saves("common/backend.py", backend);
    user.saves(
        "common/pyproject.toml",
        "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']",
    );
    user.saves("common/common.py", "RATE = 7");
    user.variables.extend(["PIP_NO_INDEX", "PIP_USER", "PIP_REQUIRE_VIRTUALENV"].map(|name| (name.into(), "1".into())));
}

#[test]
#[ignore = "needs Python with pip"]
fn an_editable_package_is_shipped_and_stays_in_later_deployments_and_is_installed_again_only_after_a_change() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    save_python_package(&mut user);
    user.saves("f/requirements.txt", "\u{feff}-r lists/base.txt\r\n");
    user.saves("f/lists/base.txt", "--editable \\\r\n  ../common # shared\r\n");
    user.saves("f/main.py", "def main(args):\n    import common\n    return {'rate': common.RATE}");
    expect_words(&user.types(0, "embermesh deploy f"), &["--install adds them"]);
    user.types(0, "embermesh deploy f --install");
    expect_words(&user.types(0, "touch f/new.py; embermesh deploy f"), &["installed before", "updated"]);
    assert_eq!(mesh[1].run("f", &json!({})).number("rate"), 7);
    user.saves("common/common.py", "RATE = 19");
    let said = user.types(0, "embermesh deploy f && embermesh deploy f --list && rm -r common");
    expect_words(&said, &["common` again", "deep/common.py"]);
    assert!(!said.contains("installing"), "{said}");
    assert_eq!(mesh[1].run("f", &json!({})).number("rate"), 19);
    for line in ["action update f f", "action rollback f && embermesh deploy f --install=no"] {
        expect_words(&user.types(0, &format!("embermesh {line}")), &["warning: the action had modules"]);
    }
    expect_words(&user.types(0, "embermesh deploy f"), &["unchanged"]);
}

#[test]
#[ignore = "needs Python with pip"]
fn pyproject_toml_is_followed_unless_pip_would_miss_its_sources() {
    let mesh = Mesh::of(1);
    let mut user = User::of(&mesh);
    save_python_package(&mut user);
    user.saves("f/main.py", "from shop import main");
    user.saves("f/src/shop.py", "import common\ndef main(args): return {'rate': common.RATE}");
    user.saves(
        "f/pyproject.toml",
        &format!(
            "[project]\nrequires-python = '<3'\ndependencies = ['common @ file://{}/common']",
            user.home.display()
        ),
    );
    for _ in 0..2 {
        expect_words(&user.types(0, "embermesh deploy f --install"), &["warning: pyproject.toml asks for Python <3"]);
    }
    assert_eq!(mesh[1].run("f", &json!({})).number("rate"), 7);

    user.saves(
        "f/pyproject.toml",
        "[project]\ndependencies = ['common']\n[tool.uv.sources]\ncommon.path = '../common'",
    );
    expect_words(&user.types(1, "embermesh deploy f"), &["does not follow `tool.uv.sources`"]);
}

#[test]
#[ignore = "needs Node.js with npm"]
fn workspaces_packages_beside_the_folder_and_what_a_prepare_script_builds_are_shipped() {
    let mesh = Mesh::of(1);
    let user = User::of(&mesh);
    for (name, folder) in [("prices", "f/packages/prices"), ("common", "common"), ("compiler", "compiler")] {
        user.saves(&format!("{folder}/package.json"), &json!({"name": name, "version": "1.0.0"}).to_string());
        user.saves(&format!("{folder}/index.js"), &format!("module.exports = '{name}';"));
    }
    let package = json!({
        "workspaces": ["packages/*"],
        "dependencies": {"prices": "^1.0.0", "common": "file:../common"},
        "devDependencies": {"compiler": "file:../compiler"},
        "scripts": {"prepare": "cp node_modules/compiler/index.js dist/built.js", "postinstall": "husky"},
    });
    user.saves("f/package.json", &package.to_string());
    user.saves("f/.npmrc", "offline=true\nupdate-notifier=false");
    user.saves("f/dist/built.js", "module.exports = 'stale';");
    user.saves("f/index.js", "exports.main = () => ['prices', 'common', './dist/built'].map(name => require(name));");
    user.types(0, "cd f; npm install --ignore-scripts --no-audit && embermesh deploy . --install --exclude .npmrc");
    assert_eq!(mesh[1].run("f", &json!({})).result, json!(["prices", "common", "compiler"]));
    user.types(0, "grep stale f/dist/built.js && ! embermesh action get f --code | grep -a node_modules/compiler");

    user.saves("f/packages/api/package.json", r#"{"name": "api", "dependencies": {"prices": "*"}}"#);
    expect_words(&user.types(1, "embermesh deploy f/packages/api --install"), &["`prices` is another workspace"]);
    user.saves("f/packages/api/package.json", r#"{"name": "api", "optionalDependencies": {"acme": "*"}}"#);
    user.saves("f/packages/api/index.js", "exports.main = () => ({});");
    let deploy = "npm_config_offline=true embermesh deploy f/packages/api --install";
    expect_words(&user.types(0, deploy), &["whose lock file and dependencies are not followed"]);
    user.saves("f/.npmrc", "registry=https://own.example/");
    expect_words(&user.types(1, deploy), &["f/.npmrc", "a stranger's packages"]);
}
