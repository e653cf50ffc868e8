//! One node's containers, used by all: on Docker as on any engine.

use serde_json::json;

use super::engine::DockerMesh;
use crate::support::{Ran, distinct};

#[test]
#[ignore = "needs Docker"]
fn one_slot_serves_three_and_five_nodes_that_are_called_in_turn() {
    let mesh = DockerMesh::of(5);
    for nodes in [3, 5] {
        let action = format!("turns-{nodes}");
        mesh[1].create_builtin(&action, "echo", 1);
        let ran: Vec<Ran> = (0..24).map(|call| mesh[1 + call % nodes].run(&action, &json!({}))).collect();
        let served: Vec<_> = ran.iter().map(|ran| ran.annotation("served")).collect();
        assert_eq!(distinct(ran.iter().map(|ran| ran.container())), 1, "{action}: {served:?}");
        assert_eq!(mesh.docker.state(ran[0].container()).as_deref(), Some("running"));
    }
    assert_eq!(mesh.docker.containers().len(), 2, "none was started that served no call");
    assert_eq!(mesh[2].status()["engine"], "docker");
}
