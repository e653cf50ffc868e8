//! Images that actions name: what their runtimes answer says whether they can be used again.

use embermesh_node::Node;
use embermesh_node::actions::registry::ActionChange;
use embermesh_node::config::ByteSize;
use embermesh_node::invoke::invocation::{Call, Invoked, Wait};
use embermesh_store::{ActivationRecord, ActivationStatus};
use embermesh_types::action::Kind;
use serde_json::{Value, json};

use crate::engine::EchoEngine;
use crate::node::{Plan, SOON, call_with};
use crate::rig::{Rig, start_peer, until};
use crate::store::FailingStore;

const IMAGE: &str = "image";

/// A node with room for a container that goes and one that comes.
async fn with_image() -> Rig {
    let rig = Rig::with(&Plan { memory: ByteSize::mib(1024), ..Plan::default() }).await;
    let change =
        ActionChange { kind: Some(Kind::Blackbox), image: Some("some/image".to_owned()), ..ActionChange::default() };
    rig.node.put_action("guest", IMAGE, change, None, true).await.unwrap();
    rig
}

async fn call(node: &Node, params: Value, wait: Wait) -> Invoked {
    node.invoke(Call { name: IMAGE.to_owned(), ..call_with(&params) }, wait).await.unwrap()
}

async fn ended(node: &Node, params: Value) -> ActivationRecord {
    match call(node, params, Wait::For(SOON)).await {
        Invoked::Ended(record) => (*record).clone(),
        other @ Invoked::Accepted { .. } => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_a_container_turned_away_runs_once_in_another_whoever_asked_for_it() {
    let rig = with_image().await;
    let (folder, engine, store) = (tempfile::tempdir().unwrap(), EchoEngine::default(), FailingStore::new());
    let peer = start_peer(&rig, &folder, &engine, &store).await;
    // The second finds the container that the first has left, the peer's a lease on it.
    for node in [&rig.node, &rig.node, &peer, &peer] {
        let record = ended(node, json!({"turned_away": 1})).await;
        assert_eq!(record.response.status, ActivationStatus::Success, "{record:?}");
        assert_eq!(rig.engine.runs_of(&record.activation_id), 1);
    }
    for node in [&rig.node, &peer] {
        let Invoked::Accepted { activation_id: id } = call(node, json!({"turned_away": 2}), Wait::No).await else {
            panic!("nobody waits for it");
        };
        until("it has run", || rig.engine.runs_of(&id) == 1).await;
        until("nothing is owed", || node.status().owed == 0).await;
        let record = node.activation("guest", &id).await.unwrap().unwrap();
        assert_eq!((record.response.status, rig.engine.runs_of(&id)), (ActivationStatus::Success, 1), "{record:?}");
    }
    for node in [&rig.node, &peer] {
        let record = ended(node, json!({"turned_away": 99})).await;
        assert_eq!(
            (record.response.status, rig.engine.runs_of(&record.activation_id)),
            (ActivationStatus::InternalError, 0)
        );
    }
    peer.shutdown().await;
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_of_an_image_that_failed_once_serves_nobody_any_more() {
    let rig = with_image().await;
    let (folder, engine, store) = (tempfile::tempdir().unwrap(), EchoEngine::default(), FailingStore::new());
    let peer = start_peer(&rig, &folder, &engine, &store).await;
    for node in [&rig.node, &peer, &rig.node] {
        assert_eq!(ended(node, json!({})).await.response.status, ActivationStatus::Success);
        let record = ended(node, json!({"fails": true})).await;
        assert_eq!(record.response.status, ActivationStatus::DeveloperError, "{record:?}");
    }
    assert_eq!(ended(&peer, json!({})).await.response.status, ActivationStatus::Success);
    peer.shutdown().await;
    rig.end().await;
}
