//! Agents that can't start as they are told.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::{fs, io};

use super::expect_words;
use crate::support::agent::{elsewhere, free_address};
use crate::support::{Place, SOON, Settings, Start as _, until};

/// A command line or configuration that can't be.
const USAGE: i32 = 2;
const FAILURE: i32 = 1;
/// The id is another agent's.
const CONFLICT: i32 = 4;

#[test]
fn a_port_in_use_is_named() {
    fn expect_named<T>(port: fn(&Settings) -> SocketAddr, bind: fn(SocketAddr) -> io::Result<T>, words: [&str; 2]) {
        let place = Place::new();
        let settings = Settings::new(&place, "n1");
        let _other = bind(port(&settings)).unwrap();
        let (code, said) = settings.refused_there();
        assert_eq!(code, FAILURE, "{said}");
        expect_words(&said, &[words[0], words[1], &port(&settings).to_string()]);
    }
    expect_named(|node| node.mesh, TcpListener::bind, ["the mesh port (TCP)", "another address"]);
    expect_named(|node| node.mesh, UdpSocket::bind, ["gossip", "(UDP)"]);
    expect_named(|node| node.api, TcpListener::bind, ["the API", "another address"]);
}

#[test]
fn a_configuration_with_an_unknown_key_is_refused_with_the_near_one() {
    let place = Place::new();
    let file = place.file("node.toml");
    for (text, words) in [
        (
            "[protocol]\nttl = \"5s\"\nidle_timeuot = \"1m\"\n",
            ["node.toml:3", "`protocol.idle_timeuot`", "`protocol.idle_timeout`"],
        ),
        ("[protocl]\nttl = \"5s\"\n", ["node.toml:1", "`protocl`", "`protocol`"]),
        ("[protocol]\nttl = \"5 parsecs\"\n", ["node.toml:2", "5 parsecs", "\"5s\""]),
    ] {
        fs::write(&file, text).unwrap();
        let settings = Settings::new(&place, "n1").arg("--config").arg(file.to_str().unwrap());
        expect_refused(&settings, USAGE, &words);
    }
    expect_refused(
        &Settings::new(&place, "n1").set("EMBERMESH_PROTOCOL_IDLE_TIMOUT", "1m"),
        USAGE,
        &["EMBERMESH_PROTOCOL_IDLE_TIMOUT", "EMBERMESH_PROTOCOL_IDLE_TIMEOUT"],
    );
    assert!(!place.file("n1").exists(), "nothing was made");
}

#[test]
fn a_configuration_that_contradicts_itself_is_refused_with_what_to_change() {
    let place = Place::new();
    expect_refused(
        &Settings::new(&place, "n1").set("EMBERMESH_PROTOCOL_TTL", "10m"),
        USAGE,
        &["protocol.margin", "protocol.grace", "ttl"],
    );
    expect_refused(&Settings::new(&place, "no_name!"), USAGE, &["no_name!", "a-z"]);
}

#[test]
fn a_history_that_is_some_other_file_is_named_and_not_touched() {
    let place = Place::new();
    let settings = Settings::new(&place, "n1");
    fs::write(place.file("n1.history"), "dear diary\n").unwrap();
    expect_refused(&settings, FAILURE, &["n1.history", "has no history header", "name another file"]);
    assert_eq!(fs::read_to_string(place.file("n1.history")).unwrap(), "dear diary\n");
}

#[test]
fn addresses_off_loopback_are_refused_without_insecure() {
    let place = Place::new();
    let (mut mesh, mut api) = (free_address(), free_address());
    mesh.set_ip([0, 0, 0, 0].into());
    api.set_ip([0, 0, 0, 0].into());
    for settings in [
        Settings { mesh, ..Settings::new(&place, "n1") }.arg("--advertise").arg("127.0.0.1:7411"),
        Settings { api, ..Settings::new(&place, "n1") },
    ] {
        expect_refused(&settings, USAGE, &["0.0.0.0", "neither peers nor users are authenticated", "--insecure"]);
    }
}

#[test]
fn a_second_agent_with_the_same_id_is_refused_even_with_a_folder_of_its_own() {
    let place = Place::new();
    let mut first = Settings::new(&place, "n1").start();
    let second = Settings { data_dir: place.file("other"), ..Settings::new(&place, "n1") };
    let pid = format!("pid {}", first.pid());
    expect_refused(&second, FAILURE, &["node `n1`", &place.cluster, "already runs on this host", &pid, "--node-id"]);
    assert_eq!(first.status()["node_id"], "n1", "the first goes on");
    first.stop();
    // With the first one gone the id is free, and so it is after a SIGKILL.
    let mut second = second.start();
    second.kill();
    first.restart();
    first.stop();
}

#[test]
#[ignore = "needs root"]
fn an_agent_with_the_id_of_one_that_answers_on_another_host_is_refused() {
    let place = Place::new();
    let mut first = Settings::new(&place, "n1").start();
    let mut peer = Settings { join: vec![first.mesh_addr()], ..Settings::new(&place, "n2") }.start();
    until("they know each other", || peer.member_state("n1").as_deref() == Some("live"));
    let folder = place.file("other");
    // By the one itself, and by a peer that knows it.
    for seed in [first.mesh_addr(), peer.mesh_addr()] {
        let second = Settings {
            data_dir: folder.clone(),
            join: vec![seed],
            wrapper: elsewhere(),
            ..Settings::new(&place, "n1")
        };
        let at = first.mesh_addr().to_string();
        expect_refused(&second, CONFLICT, &["node `n1`", &place.cluster, "already up", &at, "--node-id"]);
    }
    // With the first one gone its id is free, whatever its peers still believe, and its epochs go on.
    let before = first.status()["epoch"].as_u64().unwrap();
    first.kill();
    let join = vec![peer.mesh_addr()];
    let mut second = Settings { data_dir: folder, join, wrapper: elsewhere(), ..Settings::new(&place, "n1") }.start();
    assert!(second.status()["epoch"].as_u64().unwrap() > before);
    until("its peer has met it", || peer.member_state("n1").as_deref() == Some("live"));
    second.stop();
    peer.stop();
}

#[test]
#[ignore = "needs root"]
fn of_two_agents_with_one_id_that_meet_the_older_one_stops() {
    let place = Place::new();
    let mut older = Settings::new(&place, "n1").start();
    let mut newer =
        Settings { data_dir: place.file("other"), wrapper: elsewhere(), ..Settings::new(&place, "n1") }.start();
    let join = vec![older.mesh_addr(), newer.mesh_addr()];
    let mut peer = Settings { join, ..Settings::new(&place, "n2") }.start();
    assert_eq!(older.wait(SOON).code(), Some(CONFLICT));
    let said = older.log();
    let at = newer.mesh_addr().to_string();
    expect_words(&said, &["another agent", &at, "newer epoch", "--node-id"]);
    assert_eq!(newer.status()["node_id"], "n1", "the newer one goes on");
    until("their peer knows the newer one", || peer.member_state("n1").as_deref() == Some("live"));
    newer.stop();
    peer.stop();
}

/// The agent exits with that code and says these words. Its log is removed for the next one.
#[track_caller]
fn expect_refused(settings: &Settings, code: i32, words: &[&str]) {
    let (exited, said) = settings.refused();
    assert_eq!(exited, code, "{said}");
    expect_words(&said, words);
    fs::remove_file(settings.log_file()).unwrap();
}
