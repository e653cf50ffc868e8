//! `export` of one mesh and `import` into another.

use std::fs;

use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::api::tells_its_node;
use crate::support::{Agent, Mesh, until};

const SPACES: &str = "/api/v1/namespaces";

#[test]
#[ignore = "needs Python"]
fn a_backup_brings_packages_actions_parameters_and_code_of_all_namespaces_to_a_new_mesh() {
    let (old, new) = (Mesh::of(1), Mesh::of(1));
    let sequence = |component| json!({"exec": {"kind": "sequence", "components": [component]}}).to_string();
    let entities = [
        ("guest/packages/tools", r#"{"parameters":[{"key":"id","value":116823409876543210987}]}"#.to_owned()),
        ("guest/packages/bound", json!({"binding": {"namespace": "guest", "name": "tools"}}).to_string()),
        ("guest/actions/tools/where", tells_its_node(1).to_string()),
        ("guest/actions/inner", sequence("/guest/bound/where")),
        ("guest/actions/first", sequence("/guest/inner")),
        // An archive that `create` refuses today.
        ("guest/actions/old", json!({"exec": {"kind": "python:3", "code": "UEsDBAAAAAAA"}}).to_string()),
        (
            "team/actions/a%20b",
            json!({"exec": {"kind": "native:1", "code": "AP8A", "binary": true}, "version": "1.2.3"}).to_string(),
        ),
    ];
    for (path, body) in &entities {
        old[1].call("PUT", &format!("{SPACES}/{path}?check=false"), body.as_bytes()).expect(200);
    }
    let file = old.place.file("backup.jsonl").display().to_string();
    says(&old[1], &["export", &file], 0, "exported 7");
    says(&old[1], &["export", &file], 4, "--overwrite");
    says(&new[1], &["import", &file], 0, "imported 7,");
    for (path, _) in &entities {
        assert_eq!(shown(&new[1], path), shown(&old[1], path));
    }
    says(&new[1], &["export"], 0, "116823409876543210987");
    assert_eq!(new[1].run("first", &json!({})).result["node"], "n1");
    says(&new[1], &["import", &file], 0, "imported 0, unchanged 7");

    let change = json!({"annotations": [{"key": "later", "value": true}], "limits": {"memory": 128}});
    new[1].put(&format!("{}?overwrite=true", action_path("tools/where")), &change).expect(200);
    says(&new[1], &["import", &file], 4, "guest/tools/where exists");
    says(&new[1], &["import", &file, "--overwrite"], 0, "imported 1, unchanged 6");
    assert_eq!(shown(&new[1], entities[2].0), shown(&old[1], entities[2].0));
}

#[test]
fn a_backup_is_read_however_it_was_saved_and_a_damaged_one_changes_nothing() {
    let mesh = Mesh::of(1);
    mesh[1].create("kept", &tells_its_node(1));
    let text = String::from_utf8(mesh[1].cli(&["export"]).stdout).unwrap();
    mesh[1].delete(&action_path("kept")).expect(200);
    let file = mesh.place.file("backup").display().to_string();
    for (damaged, why) in [
        (&text[..text.len() - 5], "cut short"),
        (&text.replace("\"format\":1", "\"format\":2"), "format 2"),
        (&text.repeat(2), "more than one"),
        ("", "does not begin like a backup"),
    ] {
        fs::write(&file, damaged).unwrap();
        says(&mesh[1], &["import", &file], 1, why);
        assert_eq!(mesh[1].get(&action_path("kept")).status, 404);
    }
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for saved in [windows.encode_utf16().flat_map(u16::to_le_bytes).collect(), windows.into_bytes()] {
        fs::write(&file, saved).unwrap();
        says(&mesh[1], &["import", &file], 0, "imported 1,");
        mesh[1].delete(&action_path("kept")).expect(200);
    }
}

#[test]
fn lost_code_fails_an_export_and_comes_back_from_the_last_backup() {
    let mesh = Mesh::of(1);
    mesh[1].create("kept", &tells_its_node(1));
    let file = mesh.place.file("backup").display().to_string();
    says(&mesh[1], &["export", &file], 0, "exported 1");
    let lose_code = || {
        for code in fs::read_dir(mesh[1].data_dir().join("code")).unwrap() {
            fs::remove_file(code.unwrap().path()).unwrap();
        }
    };
    lose_code();
    says(&mesh[1], &["export", &file, "--overwrite"], 5, "--skip-unavailable");
    says(&mesh[1], &["export", "--skip-unavailable"], 0, "guest/kept is left out");
    says(&mesh[1], &["import", &file], 0, "imported 1, unchanged 0, in conflict 0");
    mesh[1].run("kept", &json!({}));

    let newer = json!({"exec": {"code": "#!/bin/sh\n", "binary": false}, "version": "0.0.1"});
    mesh[1].put(&format!("{}?overwrite=true", action_path("kept")), &newer).expect(200);
    lose_code();
    says(&mesh[1], &["import", &file], 4, "guest/kept exists with other content");
    says(&mesh[1], &["import", &file, "--overwrite"], 0, "imported 1,");
    mesh[1].run("kept", &json!({}));
}

#[test]
fn an_action_with_empty_code_overwrites_one_that_has_no_code() {
    let mesh = Mesh::of(1);
    let (node, file) = (&mesh[1], mesh.place.file("backup").display().to_string());
    node.create("blank", &json!({"exec": {"kind": "native:1", "code": ""}}));
    says(node, &["export", &file], 0, "exported 1");
    node.delete(&action_path("blank")).expect(200);
    node.create_builtin("blank", "echo", 1);
    says(node, &["import", &file, "--overwrite"], 0, "imported 1,");
    says(node, &["import", &file], 0, "unchanged 1,");
}

#[test]
fn an_overwrite_removes_code_that_was_added_to_a_blackbox_action() {
    // A single node without Docker would refuse the kind.
    let mesh = Mesh::of(2);
    let (node, file) = (&mesh[1], mesh.place.file("backup").display().to_string());
    node.create("boxed", &json!({"exec": {"kind": "blackbox", "image": "example/image"}}));
    says(node, &["export", &file], 0, "exported 1");
    let added = json!({"exec": {"code": "added later", "binary": false}});
    node.put(&format!("{}?overwrite=true", action_path("boxed")), &added).expect(200);
    says(node, &["import", &file, "--overwrite"], 0, "imported 1,");
    assert_eq!(shown(node, "guest/actions/boxed")["exec"]["code"], "");
    says(node, &["import", &file], 0, "imported 0, unchanged 1");
}

#[test]
fn an_overwrite_resets_a_newer_main_and_refuses_to_keep_a_binding_for_a_package() {
    let mesh = Mesh::of(1);
    let (node, file) = (&mesh[1], mesh.place.file("backup").display().to_string());
    node.create("plain", &json!({"exec": {"kind": "builtin:1"}}));
    says(node, &["package", "create", "tools"], 0, "");
    says(node, &["export", &file], 0, "exported 2");
    for line in [
        "action update plain builtin:sleep",
        "package delete tools",
        "package create other",
        "package bind other tools",
    ] {
        says(node, &line.split(' ').collect::<Vec<_>>(), 0, "");
    }
    says(node, &["import", &file, "--overwrite"], 1, "a binding has this name");
    assert_eq!(shown(node, "guest/actions/plain")["exec"]["main"], Value::Null);
}

#[test]
fn an_empty_node_that_has_not_heard_from_its_mesh_exports_nothing() {
    let mut mesh = Mesh::of(2);
    let file = mesh.place.file("backup").display().to_string();
    until("the peer confirms that the mesh is empty", || mesh[2].cli(&["export", &file]).status.success());
    mesh.agent(2).stop();
    mesh.agent(1).stop();
    mesh.agent(2).restart();
    says(&mesh[2], &["export", &file, "--overwrite"], 4, "has not heard from its mesh");
}

#[track_caller]
fn says(agent: &Agent, args: &[&str], code: i32, words: &str) {
    let output = agent.cli(args);
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && said.contains(words), "{}: {said}", output.status);
}

fn shown(agent: &Agent, path: &str) -> Value {
    let mut entity = agent.get(&format!("{SPACES}/{path}?inherit=false")).expect(200);
    entity["updated"].take();
    entity
}
