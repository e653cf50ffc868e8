//! The guarantees of asynchronous activations (202) on a real engine, where containers and their runs outlive the
//! agent.

use std::collections::BTreeSet;

use serde_json::json;

use super::engine::DockerMesh;
use super::notes::{self, Notes};
use crate::support::api::{action_path, annotation, text};
use crate::support::{Clients, at_once, soon, until};

#[test]
#[ignore = "needs Docker"]
fn after_a_sigkill_each_accepted_activation_ends_once_and_none_runs_twice() {
    const COUNT: usize = 100;
    const SLOTS: u64 = 4;
    // One container, which survives its agent, and no room for a second.
    let mut mesh = DockerMesh::with(1, |node| crate::support::Settings { memory: "128MiB".to_owned(), ..node });
    notes::create(&mesh, "note", SLOTS);
    let accept = |_| text(&mesh[1].post(&action_path("note"), &notes::params(400)).expect(202), "activationId");
    let accepted: BTreeSet<String> = at_once(COUNT, accept).into_iter().collect();
    assert_eq!(accepted.len(), COUNT);
    until("some have run", || Notes::of(&mesh.agents).ended() > 5);
    mesh.agent(1).kill();
    // Runs in progress finish, but no agent receives their results.
    soon("nothing runs any more", || {
        let notes = Notes::of(&mesh.agents);
        (notes.ended() == notes.begun().len()).then_some(())
    });
    let before = Notes::of(&mesh.agents);
    assert!(before.begun().len() < COUNT, "all had run: nothing is proven");
    mesh.agent(1).restart();
    until("nothing is owed any more", || mesh[1].status()["owed"] == 0);

    let path = "/api/v1/namespaces/_/activations?name=note&docs=true&limit=200";
    let records = mesh[1].get(path).expect(200).as_array().unwrap().clone();
    let ended: BTreeSet<String> = records.iter().map(|record| text(record, "activationId")).collect();
    assert_eq!((records.len(), &ended), (COUNT, &accepted), "one record each");
    let notes = Notes::of(&mesh.agents);
    notes.expect_each_once_within(SLOTS);
    let (begun, mut unknown, mut unseen) = (notes.begun(), 0, 0);
    for record in &records {
        let id = text(record, "activationId");
        if record["response"]["status"] == "success" {
            assert!(begun.contains_key(id.as_str()), "{id} is told as a success and did not run");
            continue;
        }
        assert_eq!(annotation(record, "indeterminate"), json!(true), "{record}");
        unknown += 1;
        unseen += u64::from(!before.begun().contains_key(id.as_str()));
        assert_eq!(begun.contains_key(id.as_str()), before.begun().contains_key(id.as_str()), "{id} ran again");
    }
    assert!(unknown < COUNT / 2, "{unknown} are indeterminate");
    // The agent recorded these as dispatched, but was killed before they reached the container.
    assert!(unseen <= SLOTS, "{unseen} of {unknown} indeterminate ones were not running");
}

#[test]
#[ignore = "needs Docker"]
fn a_drain_under_load_fails_no_call_and_keeps_every_promise() {
    let mesh = DockerMesh::of(3);
    notes::create(&mesh, "note", 4);
    Clients::drain_first(&mesh, "note", &json!({"ms": 50}), 20).all_succeeded(&mesh);
    let own = mesh.docker.name("n1-");
    let left: Vec<_> = mesh.docker.containers().into_iter().filter(|(name, _)| name.starts_with(&own)).collect();
    assert_eq!((mesh[1].containers(), left), (Vec::new(), Vec::new()));
}

#[test]
#[ignore = "needs Docker"]
fn runs_that_outlast_a_clean_stop_go_on_and_end_as_after_a_crash() {
    let mut mesh = DockerMesh::with(1, |node| node.set("EMBERMESH_PROTOCOL_DRAIN_DEADLINE", "300ms"));
    let (exec, idempotent) =
        (json!({"kind": "builtin:1", "main": "sleep"}), json!({"key": "idempotent", "value": true}));
    mesh[1].create("long", &json!({"exec": exec, "limits": {"concurrency": 2}, "annotations": [idempotent]}));
    let first = mesh[1].run("long", &json!({"ms": 0}));
    let (api, params) = (*mesh[1], json!({"ms": 8_000}));
    let id = text(&api.post(&action_path("long"), &params).expect(202), "activationId");
    let caller = std::thread::spawn(move || api.invoke("long", &params));
    until("both run", || mesh[1].status()["running"] == 2);
    mesh.agent(1).halt();
    let told = caller.join().unwrap();
    assert!(told.annotation("indeterminate") == true && told.error().contains("was stopped"), "{}", told.record);
    assert_eq!(mesh.docker.state(first.container()).as_deref(), Some("running"));
    mesh.agent(1).restart();
    assert_eq!(mesh[1].record(&id)["response"]["status"], "success");
}
