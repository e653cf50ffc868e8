//! A disk loses a page of old activation records.

use std::fs;

use embermesh_host::rng::Rng;
use serde_json::json;

use crate::support::api::{blocking, text};
use crate::support::{Place, Settings, Start as _, expect_words, until};

/// The first bytes of a zstd frame.
const BLOCK_OF_RECORDS: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

#[test]
fn a_node_that_prunes_damaged_records_keeps_new_ones_and_says_what_it_has_lost() {
    let (place, mut rng) = (Place::new(), Rng::new(1));
    let mut agent = Settings::new(&place, "n1").start();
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
    content.chunks_mut(4096).filter(has_records).for_each(|page| page.fill(0));
    fs::write(&store, content).unwrap();

    agent.settings = agent.settings.clone().set("EMBERMESH_STORE_RETENTION_BYTES", "1MiB");
    agent.restart();
    until("the pruning has met the damage", || agent.status()["incidents"].is_array());
    let new = text(&agent.post(&blocking("echo"), &json!({})).expect(200), "activationId");
    agent.stop();
    agent.restart();
    assert_eq!(agent.record(&new)["response"]["status"], "success");
    let doctor = String::from_utf8(agent.cli(&["doctor"]).stdout).unwrap();
    expect_words(&doctor, &["n1 is ready", "damaged, and was rebuilt without 30 of", "store.damaged"]);
    fs::remove_file(store.with_extension("damaged")).unwrap();
    assert!(agent.status()["incidents"].is_null());
    agent.stop();
}
