//! Who may depend on whom: the shape that docs/internals/architecture.md promises.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Direct dependencies of each member of the workspace, those for tests and builds left out.
fn dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let normal = |package: &serde_json::Value| {
        let all = package["dependencies"].as_array().unwrap().iter();
        all.filter(|d| d["kind"].is_null()).map(|d| d["name"].as_str().unwrap().to_owned()).collect()
    };
    packages().iter().map(|p| (p["name"].as_str().unwrap().to_owned(), normal(p))).collect()
}

/// The members of the workspace.
fn packages() -> Vec<serde_json::Value> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(workspace())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

/// Whether a package asks for bugs on purpose, by default or by a dependency that is not only for its tests.
fn asks_for_mutations(package: &serde_json::Value) -> bool {
    let has = |list: &serde_json::Value| {
        list.as_array().into_iter().flatten().any(|f| f.as_str().is_some_and(|f| f.contains("mutations")))
    };
    let dependencies = package["dependencies"].as_array().unwrap();
    has(&package["features"]["default"]) || dependencies.iter().any(|d| d["kind"] != "dev" && has(&d["features"]))
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn the_core_depends_on_nothing_that_does_io_or_knows_the_time() {
    let core = &dependencies()["embermesh-core"];
    assert_eq!(core, &BTreeSet::from(["serde".to_owned(), "thiserror".to_owned()]));
}

#[test]
fn the_contract_does_not_depend_on_the_core_nor_anything_but_the_node_and_the_binary_on_it() {
    let all = dependencies();
    assert!(!all["embermesh-proto"].contains("embermesh-core"));
    assert!(!all["embermesh-action"].iter().any(|d| d.starts_with("embermesh-") && d != "embermesh-http"));
    assert!(!all["embermesh-http"].iter().any(|d| d.starts_with("embermesh-")));
    assert!(!all["embermesh-node"].contains("embermesh-action"), "the engine and its proxy meet in the binary");
}

#[test]
fn nothing_that_ships_depends_on_the_simulation() {
    for (package, dependencies) in dependencies() {
        let simulates = ["turmoil", "stateright", "proptest", "embermesh-sim"];
        let found: Vec<_> = simulates.iter().filter(|s| dependencies.contains(**s)).collect();
        assert!(found.is_empty() || package == "embermesh-sim", "{package} depends on {found:?}");
    }
}

/// Otherwise the README's second command compiles much of what its first has built.
#[test]
fn the_demos_example_has_the_features_of_the_whole_workspaces_tests() {
    let libraries = |packages: &str| -> BTreeSet<String> {
        let tree =
            ["tree", packages, "--offline", "--edges=no-build,no-proc-macro", "--prefix=none", "--format={p} {f}"];
        let output = Command::new(env!("CARGO")).args(tree).current_dir(workspace()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).lines().map(|line| line.replace(" (*)", "")).collect()
    };
    assert_eq!(&libraries("--package=embermesh") - &libraries("--workspace"), BTreeSet::new());
}

#[test]
fn no_build_but_that_of_the_tests_has_bugs_on_purpose_unless_it_asks_for_them_by_name() {
    for package in packages() {
        let name = package["name"].as_str().unwrap();
        assert!(!asks_for_mutations(&package), "{name} asks for mutations");
        let features = package["features"].as_object().unwrap();
        let known = ["embermesh-core", "embermesh-node", "embermesh-sim"].contains(&name);
        assert!(known || !features.contains_key("mutations"), "{name} can have mutations");
    }
}

#[test]
fn a_leaf_crate_depends_only_on_those_that_the_code_map_names() {
    let all = dependencies();
    for (leaf, allowed) in [
        ("host", &["core"][..]),
        ("types", &["core"]),
        ("gossip", &[]),
        ("engine", &["core", "host", "http", "types"]),
        ("store", &["core", "host", "proto", "types"]),
    ] {
        let own = all[&format!("embermesh-{leaf}")].iter().filter_map(|name| name.strip_prefix("embermesh-"));
        assert_eq!(own.collect::<Vec<_>>(), allowed, "{leaf}");
    }
}

#[test]
fn a_module_of_the_node_imports_only_those_above_it_in_the_crates_table() {
    let source = workspace().join("crates/node/src");
    let root = fs::read_to_string(source.join("lib.rs")).unwrap();
    let order: Vec<_> =
        root.lines().filter(|line| line.starts_with("//! |")).filter_map(|row| row.split('`').nth(1)).collect();
    for file in rust_files(&source).into_iter().filter(|file| *file != source.join("lib.rs")) {
        let inside = file.strip_prefix(&source).unwrap().with_extension("");
        let parts: Vec<_> = inside.iter().map(|part| part.to_str().unwrap()).filter(|part| *part != "mod").collect();
        let own = order.iter().position(|module| *module == parts[0]).expect("a module is missing in the table");
        let text = fs::read_to_string(&file).unwrap();
        assert_eq!(back_edge(&text, parts.len(), &order[..=own]), None, "in {}; write `crate::MODULE`", file.display());
    }
}

#[test]
fn a_back_edge_is_found_however_it_is_written() {
    for (depth, text) in [
        (1, "use crate::api::Route;"),
        (1, "use crate::{api, config};"),
        (1, "fn f(node: &crate::Node) {}"),
        (1, "pub(crate) use super::api::Route;"),
        (2, "fn f() { super::super::api::serve() }"),
        (1, "mod tests {\n    use super::super::api;"),
    ] {
        assert!(back_edge(text, depth, &["config"]).is_some(), "{text}");
    }
    assert_eq!(back_edge("use crate::config::Limits;\nmod tests {\n    use super::*;", 1, &["config"]), None);
}

/// The first line of a file that reaches the crate's root other than by `crate::` and an allowed module.
fn back_edge<'t>(text: &'t str, depth: usize, allowed: &[&str]) -> Option<&'t str> {
    let is_allowed = |path: &str| {
        path.split(|c: char| !c.is_alphanumeric() && c != '_').next().is_some_and(|module| allowed.contains(&module))
    };
    let (code, tests) = text.split_once("mod tests {").unwrap_or((text, ""));
    [(code, depth), (tests, depth + 1)].into_iter().find_map(|(part, depth)| {
        let to_root = "super::".repeat(depth);
        let mut lines = part.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.find(|line| line.contains(&to_root) || !line.split("crate::").skip(1).all(is_allowed))
    })
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|e| e == "rs") {
            found.push(path);
        }
    }
    assert!(!found.is_empty(), "{} has no source", folder.display());
    found
}
