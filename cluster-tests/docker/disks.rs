//! A full disk under the data folder, which also holds the containers' folders.

use std::time::Duration;

use serde_json::json;

use super::engine;
use crate::support::api::action_path;
use crate::support::disk::Disk;
use crate::support::{Place, Settings, Start as _, healed, until, within};

#[test]
#[ignore = "needs Docker and root"]
fn on_a_full_disk_promises_are_refused_and_calls_that_need_a_new_container_are_served() {
    let place = Place::new();
    let disk = Disk::in_memory(&place, "24m");
    let settings = Settings { data_dir: disk.path().join("n1"), ..Settings::new(&place, "n1") };
    let mut agent = engine::settings(settings).start();
    agent.create_builtin("echo", "echo", 4);
    agent.run("echo", &json!({}));
    agent.create_builtin("cold", "echo", 1);
    disk.fill();
    let body = json!({"x": "y".repeat(100_000)});
    within(Duration::from_secs(30), "a promise is refused", || {
        Some(agent.post(&action_path("echo"), &body)).filter(|answer| answer.status == 503)
    });
    assert_eq!(agent.run("cold", &json!({"n": 1})).result["echo"], json!({"n": 1}));
    disk.make_room();
    healed("promises are made again", |_| agent.post(&action_path("echo"), &json!({})).status == 202);
    until("nothing is owed", || agent.status()["owed"] == 0);
    agent.post("/mesh/v1/leave", &json!({})).expect(202);
    agent.expect_clean_end();
}
