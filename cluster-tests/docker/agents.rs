//! An agent that crashes, on a real engine. Its containers outlive it, but its leases don't.

use std::thread;
use std::time::Instant;

use embermesh_proto::v1;
use embermesh_proto::v1::mesh_client::MeshClient;
use serde_json::json;

use super::engine::{DockerMesh, born};
use crate::support::api::revision_counter;
use crate::support::{Agent, Settings, slack, soon, until};

/// Sends a Run request as a peer would.
fn send_run(owner: &Agent, request: v1::RunRequest) -> v1::RunReply {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut peer = MeshClient::connect(format!("http://{}", owner.mesh_addr())).await.unwrap();
        peer.run(request).await.unwrap().into_inner()
    })
}

mod timed {
    use super::*;

    #[test]
    #[ignore = "needs Docker"]
    fn an_owner_killed_in_mid_run_leaves_its_caller_in_doubt_and_its_next_life_refuses_the_old_fences() {
        // Only one container fits, at `n1`. The lease's ttl is longer than the restart.
        let mut mesh = DockerMesh::with(2, |node| {
            let memory = if node.id == "n1" { "384MiB" } else { "128MiB" };
            Settings { memory: memory.to_owned(), ..node }
                .set("EMBERMESH_PROTOCOL_TTL", "10s")
                .set("EMBERMESH_ENGINE_CHARGE", "limit")
        });
        let limits = json!({"memory": 256, "concurrency": 4});
        mesh[1].create("scarce", &json!({"exec": {"kind": "builtin:1", "main": "sleep"}, "limits": limits}));
        mesh[1].run("scarce", &json!({"ms": 0}));
        mesh.await_action("scarce");
        let first = mesh[2].run("scarce", &json!({"ms": 0}));
        assert_eq!(first.node(), "n1");
        let api = *mesh[2];
        let caller = thread::spawn(move || api.invoke("scarce", &json!({"ms": 8_000, "log": "it has begun"})));
        until("it runs", || mesh[1].containers()[0]["busy"] == 1);
        let held = mesh[2].held_leases()[0]["lease_id"].as_str().unwrap().to_owned();
        let [owner_epoch, holder_epoch] = [1, 2].map(|number| mesh[number].status()["epoch"].as_u64().unwrap());
        mesh.agent(1).kill();
        let killed = Instant::now();
        let ran = caller.join().unwrap();
        assert!(killed.elapsed() < slack(), "told after {:?}", killed.elapsed());
        assert_eq!((ran.status, ran.annotation("indeterminate")), (500, json!(true)), "{}", ran.record);
        assert_eq!(
            mesh.docker.state(first.container()).as_deref(),
            Some("running"),
            "the container outlives its agent"
        );
        mesh.rejoin(1);
        mesh.heals("a kill");
        let next = soon("it serves again", || {
            let ran = mesh[2].invoke("scarce", &json!({"ms": 1}));
            (ran.status == 200).then_some(ran)
        });
        assert_eq!((born(&next), next.number("running")), (born(&first), 1), "the same one, and the old run had ended");
        let leases = mesh[2].held_leases();
        assert!(leases.iter().all(|lease| lease["lease_id"] != held.as_str()), "{held} is void: {leases:?}");
        // A run on the old lease is refused, whether it names the old epoch or the new one.
        let number = |id: &str| -> u64 { id.rsplit('-').next().unwrap().trim_start_matches('L').parse().unwrap() };
        let new_epoch = mesh[1].status()["epoch"].as_u64().unwrap();
        assert!(new_epoch > owner_epoch);
        let adopted = &mesh[1].containers()[0];
        let containers = [(owner_epoch, first.container()), (new_epoch, adopted["container_id"].as_str().unwrap())];
        for (request, (epoch, container)) in (1_000_001_u64..).zip(containers) {
            let request = v1::RunRequest {
                request: Some(v1::RequestId { holder: "n2".into(), epoch: holder_epoch, number: request }),
                owner_epoch: epoch,
                open_from: 1,
                container: Some(v1::ContainerId { owner: "n1".into(), epoch, number: number(container) }),
                fence: Some(v1::Fence { epoch: owner_epoch, counter: number(&held) }),
                action: Some(v1::ActionRef {
                    namespace: "guest".into(),
                    name: "scarce".into(),
                    revision_counter: revision_counter(adopted),
                    revision_node: "n1".into(),
                }),
                keep: 1,
                run: Some(v1::Activation {
                    activation_id: request.to_be_bytes().repeat(2),
                    attempt: 1,
                    body: b"{}".as_slice().into(),
                    transaction_id: "old".into(),
                    traceparent: String::new(),
                    max_result_bytes: 0,
                }),
                mandate: String::new(),
            };
            let reply = send_run(&mesh[1], request);
            let wrong_epoch = v1::run_reply::End::Refusal(v1::RunRefusal::WrongEpoch.into());
            assert_eq!(reply.end, Some(wrong_epoch), "{epoch}");
        }
        assert_eq!(mesh[1].containers()[0]["busy"], 0);
    }
}
