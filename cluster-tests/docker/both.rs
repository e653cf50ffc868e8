//! One node with both engines.

use serde_json::Value;

use super::engine::{DockerMesh, Image, relay_at};
use crate::services::SERVER;
use crate::services::tcp::TALKER;
use crate::support::user::User;
use crate::support::{Place, Plan, expect_words, until};

fn instance(mesh: &DockerMesh, service: &str) -> Value {
    let call = format!("curl -sf -m 60 -H 'Host: {service}.guest.localhost' {}", mesh[1].status()["ingress_addr"]);
    serde_json::from_str::<Value>(&User::of(mesh).types(0, &call)).unwrap()["instance"].clone()
}

fn deploy_both(mesh: &DockerMesh, image: &Image, options: &str) {
    let user = User::of(mesh);
    user.saves("folder/server.py", SERVER);
    user.types(0, &format!("embermesh deploy folder --run 'exec python3 server.py' {options}"));
    user.types(0, &format!("embermesh deploy image --no-upload --image {} {options}", image.0));
}

#[test]
#[ignore = "needs Docker and Python"]
fn one_node_runs_a_folder_and_an_image_and_keeps_both_through_a_restart() {
    let python = Image::of_python_alone("both");
    let image = python.running(SERVER, &[]);
    let mesh = DockerMesh::of_both_engines(1, |node| node.arg("--ingress=127.0.0.1:0"));
    deploy_both(&mesh, &image, "--require engine=docker,engine=process");
    let before = ["folder", "image"].map(|service| instance(&mesh, service));
    assert_eq!(mesh.docker.containers().len(), 2, "the image and its network");
    mesh[1].restart_in_place();
    assert_eq!(["folder", "image"].map(|service| instance(&mesh, service)), before);
    assert_eq!(mesh[1].status()["engine"], "both");
}

#[test]
#[ignore = "needs Docker and Python"]
fn an_image_and_a_folder_make_room_for_each_other_in_one_budget() {
    let python = Image::of_python_alone("budget");
    let image = python.running(SERVER, &[]);
    let mesh = DockerMesh::of_both_engines(1, |mut node| {
        "400MiB".clone_into(&mut node.memory);
        node.arg("--ingress=127.0.0.1:0").set("EMBERMESH_ENGINE_CHARGE", "limit")
    });
    deploy_both(&mesh, &image, "--memory 256");
    for (called, other) in [("folder", "image"), ("image", "folder")] {
        instance(&mesh, called);
        let containers = mesh[1].containers();
        assert!(containers.iter().any(|it| it["action"] == other && it["state"] == "paused"), "{containers:?}");
    }
}

#[test]
#[ignore = "needs Python"]
fn a_node_of_both_engines_serves_folders_if_docker_is_away_at_its_start() {
    let mesh = Plan::nodes(1).arg("--engine=both").set("EMBERMESH_DOCKER_SOCKET", "/nowhere.sock").start();
    let user = User::of(&mesh);
    user.saves("web/server.py", SERVER);
    user.types(0, "embermesh deploy web --run 'exec python3 server.py'");
    expect_words(&mesh[1].log(), &["runs no images until it is restarted"]);
    expect_words(&user.types(1, "embermesh doctor"), &["Docker does not answer at /nowhere.sock"]);
}

#[test]
#[ignore = "needs Docker and root"]
fn init_chooses_both_engines_where_docker_answers_unless_an_engine_is_named_or_saved() {
    let place = Place::new();
    let socket = place.file("docker.sock");
    let _relay = relay_at(&socket);
    let hosts = crate::support::Hosts::new(3);
    let with_docker =
        format!("export EMBERMESH_DOCKER_SOCKET={} EMBERMESH_DOCKER_NETWORK={}", socket.display(), place.cluster);
    let lines = [
        ("both", format!("{with_docker}; embermesh init")),
        ("process", format!("{with_docker}; embermesh init --engine process")),
        ("process", format!("embermesh init; {with_docker}; embermesh init")),
    ];
    for (host, (engine, line)) in hosts.all().iter().zip(lines) {
        host.sh(&line);
        until("it serves", || host.run(&["status"]).status.success());
        assert_eq!(host.json(&["status"])["engine"], engine, "{line}");
        host.stop();
    }
}

#[test]
#[ignore = "needs Docker, Python and root"]
fn images_and_folders_reach_each_others_tcp_services_and_an_image_runs_its_release_command() {
    let python = Image::of_python_alone("tcp");
    let image = python.running(TALKER, &[]);
    let mesh = DockerMesh::of_both_engines(1, |node| node.arg("--ingress=127.0.0.1:0"));
    let user = User::of(&mesh);
    user.saves("folder/talker.py", TALKER);
    let ping = "import socket; print(socket.create_connection((\"db.internal\", 7000)).recv(5).decode())";
    let of_image = format!("--no-upload --image {}", image.0);
    user.types(0, &format!("embermesh deploy jobs {of_image} --worker"));
    user.types(0, "embermesh deploy folder --run 'exec python3 talker.py client'");
    for server in [format!("db {of_image}"), "folder --name db --run 'exec python3 talker.py'".to_owned()] {
        user.types(0, &format!("embermesh deploy {server} --tcp --port 7000"));
        for client in ["jobs", "folder"] {
            assert_eq!(user.types(0, &format!("embermesh exec {client} -- python3 -c '{ping}'")), "hello\n");
        }
    }
    let release = r#"python3 -c "print(__import__(\"socket\").gethostbyname(\"db.internal\")[:4])""#;
    let said = user.types(0, &format!("embermesh deploy jobs {of_image} --release '{release}'"));
    assert_eq!(said.matches("247.").count(), 1, "{said}");
    expect_words(&said, &["release: 247."]);
    assert!(!said.contains("does not get"), "{said}");
    let release = r#"python3 -c "open(\"/site.css\", \"w\")""#;
    let said = user.types(0, &format!("embermesh deploy site {of_image} --tcp --port 7000 --release '{release}'"));
    expect_words(&said, &["the server does not get `/site.css`, which"]);
}
