//! What plans and scenarios ask of a service.

use embermesh_chaos::counter;
use embermesh_chaos::evidence::Outcome;
use embermesh_chaos::stream::{Ending, Script, unserved};
use embermesh_engine::service::Body;
use embermesh_node::Node;
use embermesh_node::actions::registry::ActionChange;
use embermesh_types::action;
use embermesh_types::volume::Volume;

/// An image needs no code.
pub(super) fn as_service(change: ActionChange, has_volume: bool) -> ActionChange {
    let image = Some("streams".to_owned());
    let mut change = ActionChange { kind: Some(action::Kind::Service), main: None, image, ..change };
    change.service.get_or_insert_default().volume =
        has_volume.then(|| Volume { paths: vec!["/data".to_owned()], ..Volume::default() });
    change
}

pub(super) async fn call(node: &Node, namespace: &str, name: &str, script: Script) -> Ending {
    let Some(service) = node.find_action(namespace, name).await else {
        return (Outcome::Refused, "the node does not know the service".to_owned());
    };
    if service.service().is_some_and(|it| it.tcp) {
        let (near, far) = tokio::io::duplex(64);
        let (ending, connected) =
            tokio::join!(counter::ask_connection(near), node.connect(service, None, Box::new(far)));
        return connected.map_or_else(|why| (Outcome::Refused, why), |()| ending);
    }
    let counts = service.service().is_some_and(|it| it.volume.is_some());
    match node.request(service, script.request().body(Body::default()).unwrap_or_default()).await {
        Ok(response) if response.status().is_server_error() => unserved(response.status(), String::new()),
        Ok(response) if counts => counter::read(response.into_body()).await,
        Ok(response) => script.read(response.into_body()).await,
        Err((status, said)) => unserved(status, said),
    }
}

/// A move that fails breaks no promise.
pub(super) async fn fetch_volume(node: &Node, namespace: &str, name: &str) -> Option<()> {
    let place = node.find_action(namespace, name).await?.service()?.volume.clone()?.place?;
    node.fetch_volume(namespace.to_owned(), place.id).await.ok()
}
