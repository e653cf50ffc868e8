//! A node fetches code over a slow link, or without room on its disk.

use std::time::Instant;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::support::api::{action_path, text};
use crate::support::disk::Disk;
use crate::support::network::{Network, host};
use crate::support::{Agent, Mesh, Place, Settings, Start as _, until};

/// They take 22 s at 2 Mbit/s, which is longer than one start waits.
const CODE_BYTES: u64 = 5_500_000;

#[test]
#[ignore = "needs root"]
fn code_crosses_a_slow_link_once_although_it_breaks_and_the_first_start_gives_up() {
    // The network moves its thread into a new namespace permanently.
    let told = thread::spawn(|| fetch_slowly(&Network::new(2).unwrap()));
    if let Err(panic) = told.join() {
        std::panic::resume_unwind(panic);
    }
}

fn fetch_slowly(network: &Network) {
    let place = Place::new();
    // With rare gossip, nearly all bytes on the link are code.
    let settings = |n| {
        network.settings(&place, n).set("EMBERMESH_GOSSIP_INTERVAL", "500ms").set("EMBERMESH_PROTOCOL_WINDOW", "2s")
    };
    let first = settings(1).start();
    first.put(&format!("{}?code=false&check=false", action_path("large")), &for_second_node(CODE_BYTES)).expect(200);
    network.at(1, "tc qdisc add dev eth0 root tbf rate 2mbit burst 16kb latency 200ms");
    let began = Instant::now();
    let mesh = Mesh { agents: vec![first, settings(2).start()], place };
    until("it knows the action", || mesh[2].status()["actions"] == 1);
    let call = text(&mesh[2].post(&action_path("large"), &json!({})).expect(202), "activationId");

    until("half of the code has come", || bytes_of_code(&mesh[2]) > CODE_BYTES / 2);
    let cut = format!("INPUT -s {} -j DROP", host(1));
    network.at(2, &format!("iptables -A {cut}"));
    until("the sender counts as dead", || mesh.sees(2, "n1", "dead"));
    network.at(2, &format!("iptables -D {cut}"));

    assert_eq!(mesh[2].record(&call)["response"]["result"], json!({"node": "n2"}));
    let links = fs::read_to_string(format!("/proc/{}/net/dev", network.holder(1))).unwrap();
    let sent: u64 = links.split("eth0:").nth(1).unwrap().split_whitespace().nth(8).unwrap().parse().unwrap();
    assert!(sent < CODE_BYTES * 14 / 10, "{sent} bytes in {:?}", began.elapsed());
    let log = mesh[2].log();
    assert!(log.contains("still on its way") && !log.contains("neither here nor"), "{log}");
}

#[test]
#[ignore = "needs root"]
fn a_node_without_room_for_code_still_runs_it() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "64k");
    let first = Settings::new(&place, "n1").start();
    first.put(&format!("{}?check=false", action_path("large")), &for_second_node(300_000)).expect(200);
    let settings = Settings { join: vec![first.mesh_addr()], ..Settings::new(&place, "n2") };
    fs::create_dir_all(&settings.data_dir).unwrap();
    std::os::unix::fs::symlink(disk.path(), settings.data_dir.join("code")).unwrap();
    let second = settings.start();
    until("it knows the action", || second.status()["actions"] == 1);
    assert_eq!(second.run("large", &json!({})).result["node"], "n2");
    assert!(second.log().contains("could not store code from a peer"), "{}", second.log());
    [second, first].iter_mut().for_each(Agent::stop);
}

fn for_second_node(bytes: u64) -> Value {
    let script = "#!/bin/sh\nwhile read -r line; do echo \"{\\\"node\\\":\\\"$__EMBERMESH_NODE\\\"}\" >&3; done\n";
    json!({
        "exec": {"kind": "actionloop:1", "code": script.to_owned() + &"#".repeat(bytes as usize), "binary": false},
        "annotations": [{"key": "require-labels", "value": ["node=n2"]}],
    })
}

fn bytes_of_code(agent: &Agent) -> u64 {
    let files = fs::read_dir(agent.data_dir().join("code")).unwrap();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}
