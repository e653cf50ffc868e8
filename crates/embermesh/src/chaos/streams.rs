//! The server of a scenario's streams, and their way through a node's ingress.

use std::process::ExitCode;

use embermesh_chaos::evidence::Outcome;
use embermesh_chaos::scenario::Action;
use embermesh_chaos::stream::{Ending, Script, unserved};
use embermesh_engine::service::Body;
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::SendRequest;
use hyper::header::HOST;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use super::traffic::CALL_TIMEOUT;
use crate::client::Client;
use crate::local_mesh::service;

pub(crate) const COMMAND: &str = "__streams";

/// `embermesh __streams`. A path that is no script is a readiness probe.
pub(crate) fn serve() -> ExitCode {
    service::serve(|request| Script::of_path(request.uri().path()).map(Script::response).unwrap_or_default())
}

pub(super) async fn call(client: &Client, action: &Action, script: Script) -> Ending {
    let called = async {
        match connect(client).await {
            // A body that breaks at once may take its head along.
            Ok(sender) => {
                send(sender, action, script).await.unwrap_or_else(|error| (Outcome::Failed, error.to_string()))
            }
            Err(error) => (Outcome::Unreached, error.to_string()),
        }
    };
    timeout(CALL_TIMEOUT, called).await.unwrap_or_else(|_| (Outcome::Silent, format!("no end within {CALL_TIMEOUT:?}")))
}

/// The ingress has another port after each start.
async fn connect(client: &Client) -> anyhow::Result<SendRequest<Body>> {
    let status = client.send(Method::GET, "/mesh/v1/status", None::<&()>, CALL_TIMEOUT).await?.ok()?.parse()?;
    service::connect(status).await
}

async fn send(mut sender: SendRequest<Body>, action: &Action, script: Script) -> anyhow::Result<Ending> {
    let request = script.request().header(HOST, format!("{}.{}.localhost", action.name, action.namespace()));
    let request = request.body(Body::default())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    if head.status == StatusCode::OK {
        return Ok(script.read(service::boxed(body)).await);
    }
    let said = body.collect().await?.to_bytes();
    Ok(unserved(head.status, String::from_utf8_lossy(&said).trim().to_owned()))
}
