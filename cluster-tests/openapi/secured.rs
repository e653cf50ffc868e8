//! The requests that only a secured mesh answers. It takes plain HTTP from its own host.

use embermesh_host::clock::wall_ms;
use embermesh_host::data_dir::DataDir;
use embermesh_node::config::NodeConfig;
use embermesh_node::peers::net::HostNet;
use embermesh_node::security::api_keys::host_key;
use embermesh_node::security::trust::TokenTerms;
use embermesh_node::security::trust::enrol::Enrolment;
use serde_json::json;

use super::entities::API;
use super::tour::Tour;
use crate::support::api::text;
use crate::support::{Agent, Place, Settings, Start as _, until};

pub(super) fn visit(tour: &Tour) {
    let place = Place::new();
    let mut n1 = start(Settings::new(&place, "n1"), |enrolment| {
        drop(enrolment.init(Default::default(), TokenTerms::default()).unwrap())
    });
    let (stranger, host) = (tour.at(&n1), tour.at(&n1).with_key(&host_key::read(n1.data_dir()).unwrap()));
    for operation in tour.document.operations().iter().filter(|operation| operation.fields["security"] != json!([])) {
        stranger.call(401, &operation.to_string().replace(['{', '}'], ""));
    }
    stranger.get("/ca.pem");
    stranger.get("/openapi.json");

    let key = host.send(200, "POST /mesh/v1/keys", &json!({"namespace": "shop", "rights": ["invoke"], "comment": "a"}));
    let user = tour.at(&n1).with_key(&text(&key, "key"));
    user.get("/mesh/v1/overview");
    user.call(403, &format!("PUT {API}/actions/hello"));
    host.find("/mesh/v1/keys", "/keys/0");
    host.call(200, &format!("DELETE /mesh/v1/keys/{}", text(&key, "id")));
    host.call(404, "DELETE /mesh/v1/keys/unknown");

    let token = host.send(200, "POST /mesh/v1/trust/tokens", &json!({"uses": 2, "ttl_ms": 600_000}));
    let mut n2 = start(Settings { join: vec![n1.mesh_addr()], ..Settings::new(&place, "n2") }, |enrolment| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(enrolment.join(&HostNet, n1.mesh_addr(), &text(&token, "token").parse().unwrap())).unwrap();
    });
    host.find("/mesh/v1/trust", "/tokens/0");
    host.call(200, &format!("DELETE /mesh/v1/trust/tokens/{}", text(&token, "id")));
    host.call(404, "DELETE /mesh/v1/trust/tokens/unknown");
    until("n1 knows n2", || host.attempt("GET /mesh/v1/nodes/n2/status", b"").0 == 200);
    host.send(200, "POST /mesh/v1/trust/rotate", &json!({"certificates": false}));
    host.call(200, "POST /mesh/v1/trust/seal");
    host.get("/mesh/v1/trust/backup");
    let secret = json!({"namespace": "guest", "name": "word", "value": "hush"});
    host.send(200, "PUT /mesh/v1/backup/secrets?overwrite=true", &secret);
    host.call(204, "POST /mesh/v1/backup");
    assert_eq!(host.get("/mesh/v1/backup")["secrets"], json!([secret]));
    host.find("/mesh/v1/status", "/last_backup_ms");
    host.send(404, "POST /mesh/v1/trust/issuers", &json!({"node_id": "nobody"}));
    host.send(200, "POST /mesh/v1/trust/issuers", &json!({"node_id": "n2"}));
    n2.stop();
    host.send(412, "POST /mesh/v1/trust/eject?keep_ca=true", &json!({"node_id": "n2"}));
    host.send(200, "POST /mesh/v1/trust/eject?keep_ca=false", &json!({"node_id": "n2"}));
    n1.stop();
}

/// Starts a node whose data folder has got its credentials from `enrol`.
fn start(settings: Settings, enrol: impl FnOnce(Enrolment<'_>)) -> Agent {
    let mut config = NodeConfig::default();
    (config.node.id, config.node.cluster) = (settings.id.clone(), settings.cluster.clone());
    (config.node.data_dir, config.listen.mesh, config.listen.api) =
        (settings.data_dir.clone(), settings.mesh, settings.api);
    let folder = DataDir::open(&settings.data_dir, &settings.id, &settings.cluster).unwrap();
    enrol(Enrolment { config: &config, folder: &folder, now_ms: wall_ms() });
    drop(folder);
    settings.start()
}
