//! What a node's end must not take along: the code of actions.

use std::fs;

use serde_json::json;

use crate::support::api::tells_its_node;
use crate::support::{Mesh, until};

const COPIES: usize = 3;

#[test]
fn every_action_outlives_two_nodes_that_go_one_after_the_other_however_they_go() {
    let mut mesh = Mesh::of(5);
    let names = ["a", "b", "c", "d"];
    for (n, name) in names.iter().enumerate() {
        mesh[1 + n % 2].create(name, &tells_its_node(n));
        assert!(copies(&mesh).iter().all(|copies| *copies >= COPIES), "{name} is made with {:?} copies", copies(&mesh));
    }
    mesh[1].cli(&["leave"]);
    mesh.agent(1).expect_clean_end();
    fs::remove_dir_all(mesh[1].data_dir()).unwrap();
    runs_everywhere(&mesh, &names, &[2, 3, 4, 5]);
    until("the copies of the node that left are back", || copies(&mesh).iter().all(|copies| *copies >= COPIES));

    mesh.agent(2).kill();
    fs::remove_dir_all(mesh[2].data_dir()).unwrap();
    runs_everywhere(&mesh, &names, &[3, 4, 5]);
    until("the copies of the node that died are back", || copies(&mesh).iter().all(|copies| *copies >= COPIES));
}

#[test]
fn a_node_that_starts_again_runs_what_it_has_no_code_of_from_the_moment_in_which_it_is_ready() {
    let mut mesh = Mesh::of(2);
    mesh[1].create("there", &tells_its_node(1));
    mesh.agent(2).stop();
    let codes = code_files(&mesh, 2);
    assert_eq!(codes.len(), 1);
    fs::remove_file(mesh[2].data_dir().join("code").join(&codes[0])).unwrap();
    // It waits until the node says that it is ready.
    mesh.agent(2).restart();
    assert_eq!(mesh[2].run("there", &json!({})).result["node"], "n2");
}

fn runs_everywhere(mesh: &Mesh, names: &[&str], nodes: &[usize]) {
    for number in nodes {
        for name in names {
            mesh[*number].run(name, &json!({}));
        }
    }
}

/// How many nodes have each piece of code that any has.
pub(crate) fn copies(mesh: &Mesh) -> Vec<usize> {
    let all: Vec<String> = (1..=mesh.agents.len()).flat_map(|number| code_files(mesh, number)).collect();
    all.iter().map(|code| all.iter().filter(|other| *other == code).count()).collect()
}

fn code_files(mesh: &Mesh, number: usize) -> Vec<String> {
    let files = fs::read_dir(mesh[number].data_dir().join("code")).into_iter().flatten();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| !name.contains('.')).collect()
}
