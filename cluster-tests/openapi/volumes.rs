//! The routes of volumes, for a service that never starts.

use std::fs;

use serde_json::json;

use super::tour::Client;
use crate::support::Mesh;
use crate::support::api::text;

const VOLUMES: &str = "/mesh/v1/namespaces/guest/volumes";
const ACTION: &str = "/api/v1/namespaces/guest/actions/site";

pub(super) fn visit(node: &Client<'_>, mesh: &Mesh) {
    let mut exec = node.find(ACTION, "/exec");
    exec["service"]["volume"] = json!({"size_mb": 1});
    node.send(422, "PUT /mesh/v1/namespaces/guest/deploy/site", &json!({"exec": exec}));
    let volume = node.find(VOLUMES, "/volumes/0");
    exec["service"]["volume"]["place"] = json!({"id": volume["id"], "node": volume["node"]});
    node.send(200, &format!("PUT {ACTION}?overwrite=true"), &json!({"exec": exec}));
    let path = format!("{VOLUMES}/{}", text(&volume, "id"));

    let save = text(&node.call(200, &format!("POST {path}/save")), "transfer");
    let tar = mesh[1].get(&format!("{path}/save/{save}")).body;
    node.get(&format!("{path}/save/{save}?offset={}", tar.len()));
    let fill = text(&node.call(200, &format!("POST {path}/fill")), "transfer");
    node.send_bytes(204, &format!("PUT {path}/fill/{fill}?offset=0"), &tar);
    node.call(204, &format!("POST {path}/fill/{fill}?check=false"));

    let pull = text(&node.call(200, &format!("POST {path}/pull")), "transfer");
    node.send_bytes(204, &format!("PUT {path}/pull/{pull}"), &[1; 16]);
    node.get(&format!("{path}/pull/{pull}?part=0"));
    node.call(200, &format!("POST {path}/fill?pieces=true"));
    let snapshot = node.find(&format!("{path}/snapshots"), "/snapshots/0/id");
    node.send(200, &format!("POST {path}/restore"), &json!({"snapshot": snapshot, "force": false}));

    for to in ["n2", "n3"] {
        node.send(200, &format!("POST {path}/move"), &json!({"to": to}));
    }
    fs::remove_dir_all(mesh[3].data_dir().join("volumes")).unwrap();
    node.send(200, &format!("POST {path}/recover"), &json!({"copy": node.find(VOLUMES, "/volumes/0/copy")}));
    node.call(200, &format!("DELETE {ACTION}"));
    node.call(204, &format!("DELETE {path}"));
}
