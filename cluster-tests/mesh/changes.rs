//! Actions that change or go while they are used.

use embermesh_proto::v1;
use embermesh_proto::v1::mesh_client::MeshClient;
use serde_json::{Value, json};

use crate::support::api::action_path;
use crate::support::{Gate, Mesh, until};

#[test]
fn an_update_ends_the_old_container_and_all_nodes_serve_the_new_code() {
    let mesh = Mesh::of(3);
    mesh[1].create("versioned", &version("one"));
    let old = mesh[1].run("versioned", &json!({}));
    mesh.hears_of_container(3, 1);
    assert_eq!(mesh[3].run("versioned", &json!({})).container(), old.container());

    let path = format!("{}?overwrite=true", action_path("versioned"));
    let updated = mesh[2].put(&path, &version("two")).expect(200);
    assert_eq!(updated["version"], json!("0.0.2"));
    for node in &mesh.agents {
        until("it knows the new code", || node.get(&action_path("versioned")).expect(200)["version"] == "0.0.2");
        let ran = node.run("versioned", &json!({}));
        assert_eq!(ran.text("version"), "two", "{} serves old code", node.id());
        assert_ne!(ran.container(), old.container());
    }
    until("the old container is gone", || !mesh[1].container_folders().contains(&old.container().to_owned()));
    let processes = mesh.place.processes();
    assert!(!processes.iter().any(|p| p.pid as u64 == old.number("pid")), "{processes:?}");
}

#[test]
fn a_deleted_action_is_unknown_at_every_node_and_its_container_goes() {
    let mesh = Mesh::of(3);
    mesh[1].create_builtin("doomed", "echo", 2);
    let ran = mesh[1].run("doomed", &json!({}));
    mesh[3].run("doomed", &json!({}));
    mesh[2].delete(&action_path("doomed")).expect(200);
    for node in &mesh.agents {
        until("it knows that it is gone", || node.get(&action_path("doomed")).status == 404);
        let error = node.get(&action_path("doomed")).refusal(404);
        assert!(error.contains("doomed"), "{error}");
        node.post(&format!("{}?blocking=true", action_path("doomed")), &json!({})).refusal(404);
        node.delete(&action_path("doomed")).refusal(404);
    }
    until("its container is gone", || mesh[1].container_folders().is_empty());
    let processes = mesh.place.processes();
    assert!(!processes.iter().any(|p| p.pid as u64 == ran.number("pid")), "{processes:?}");

    // A new one of the same name has nothing of the old one.
    mesh[3].create_builtin("doomed", "echo", 2);
    until("it is known again", || mesh[1].get(&action_path("doomed")).status == 200);
    let reborn = mesh[1].run("doomed", &json!({}));
    assert_ne!(reborn.container(), ran.container());
}

#[test]
fn a_run_under_way_ends_well_when_its_action_is_deleted() {
    let mesh = Mesh::of(2);
    let gate = Gate::of(&mesh, "long", json!({}));
    let first = mesh[1].run("long", &json!({}));
    gate.shut();
    mesh.hears_of_container(2, 1);
    let ran = std::thread::scope(|scope| {
        let run = scope.spawn(|| mesh[2].run("long", &json!({})));
        until("it runs", || mesh[1].containers().first().is_some_and(|c| c["busy"] == 1));
        mesh[2].delete(&action_path("long")).expect(200);
        until("its owner knows", || mesh[1].containers()[0]["state"] == "retiring");
        gate.open();
        run.join().unwrap()
    });
    assert_eq!(ran.container(), first.container());
    until("its container is gone", || mesh[1].container_folders().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn who_only_tells_of_a_change_is_sent_nothing() {
    let mesh = Mesh::of(1);
    mesh[1].create("known", &version("one"));
    let mut peer = MeshClient::connect(format!("http://{}", mesh[1].mesh_addr())).await.unwrap();
    let all = peer.sync_actions(v1::SyncActionsRequest::default()).await.unwrap().into_inner().entries;
    assert_eq!(all.len(), 1, "a newcomer is sent all");
    let told = v1::SyncActionsRequest { entries: all, ..Default::default() };
    assert_eq!(peer.sync_actions(told).await.unwrap().into_inner(), v1::SyncActionsReply::default());
}

fn version(version: &str) -> Value {
    let script = format!(
        "#!/bin/sh\nwhile read -r line; do echo \"{{\\\"version\\\":\\\"{version}\\\",\\\"container\\\":\\\"$__EMBERMESH_CONTAINER\\\",\\\"pid\\\":$$}}\" >&3; done\n"
    );
    json!({"exec": {"kind": "actionloop:1", "code": script, "binary": false}})
}
