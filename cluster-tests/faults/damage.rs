//! A disk loses a page of old activation records.

use std::fs;
use std::process::Command;

use embermesh_host::rng::Rng;
use serde_json::json;

use crate::support::agent::free_address;
use crate::support::api::{blocking, text};
use crate::support::disk::Disk;
use crate::support::{Agent, Place, Settings, Start as _, expect_words, until};

/// The first bytes of a zstd frame.
const BLOCK_OF_RECORDS: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

#[test]
fn a_node_that_prunes_damaged_records_keeps_new_ones_and_says_what_it_has_lost() {
    let place = Place::new();
    expect_rebuild(with_damaged_records(Settings::new(&place, "n1"), b""));
}

#[test]
fn sectors_that_the_disk_can_not_read_cost_only_their_records() {
    let place = Place::new();
    let (source, library) = (place.file("bad_sectors.c"), place.file("bad_sectors.so"));
    fs::write(&source, include_str!("bad_sectors.c")).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status().unwrap().success());
    let settings = Settings::new(&place, "n1").set("LD_PRELOAD", library.to_str().unwrap());
    expect_rebuild(with_damaged_records(settings, b"bad sector"));
}

#[test]
#[ignore = "needs root"]
fn a_node_without_room_for_a_copy_of_its_damaged_store_says_so_and_serves_calls() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "48m");
    let settings = Settings { data_dir: disk.path().join("n1"), ..Settings::new(&place, "n1") };
    let mut agent = with_damaged_records(settings, b"");
    fs::write(disk.path().join("spare"), vec![1; 512 << 10]).unwrap();
    disk.fill();
    fs::remove_file(disk.path().join("spare")).unwrap();
    // The first pruning meets the damage, so the agent may never be ready.
    until("it says why it is not ready", || {
        if !agent.runs() {
            agent = Settings { mesh: free_address(), api: free_address(), ..agent.settings.clone() }.spawn();
        }
        agent.try_call("GET", "/readyz", b"").is_ok_and(|answer| answer.to_string().contains("a copy needs up to"))
    });
    agent.run("echo", &json!({}));
    agent.stop();
    disk.make_room();
    expect_rebuild(agent);
}

/// A stopped agent, in whose store each page that begins records has only `rest` and zeros.
fn with_damaged_records(settings: Settings, rest: &[u8]) -> Agent {
    let (mut agent, mut rng) = (settings.start(), Rng::new(1));
    agent.create_builtin("echo", "echo", 1);
    for _ in 0..30 {
        agent.run(
            "echo",
            &json!({"text": String::from_iter((0..4_000).map(|_| format!("{:x}", rng.between(0, u64::MAX))))}),
        );
    }
    agent.stop();
    let store = agent.data_dir().join("store.redb");
    let mut content = fs::read(&store).unwrap();
    let has_records = |page: &&mut [u8]| page.windows(4).any(|bytes| bytes == BLOCK_OF_RECORDS);
    for page in content.chunks_mut(4096).filter(has_records) {
        page.fill(0);
        page[..rest.len()].copy_from_slice(rest);
    }
    fs::write(&store, content).unwrap();
    agent
}

fn expect_rebuild(mut agent: Agent) {
    agent.settings = agent.settings.clone().set("EMBERMESH_STORE_RETENTION_BYTES", "1MiB");
    agent.restart();
    until("the pruning has met the damage", || agent.status()["incidents"].is_array());
    let new = text(&agent.post(&blocking("echo"), &json!({})).expect(200), "activationId");
    agent.stop();
    agent.restart();
    assert_eq!(agent.record(&new)["response"]["status"], "success");
    let doctor = String::from_utf8(agent.cli(&["doctor"]).stdout).unwrap();
    expect_words(&doctor, &["n1 is ready", "damaged, and was rebuilt without 30 of", "store.damaged"]);
    fs::remove_file(agent.data_dir().join("store.damaged")).unwrap();
    assert!(agent.status()["incidents"].is_null());
    agent.stop();
}
