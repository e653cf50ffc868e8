//! A scenario's services: their calls through a node, and the programs that this one plays for them.

use std::env;
use std::path::{self, Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, ensure};
use embermesh_chaos::evidence::Outcome;
use embermesh_chaos::scenario::Action;
use embermesh_chaos::stream::{Ending, Reader, Script, unserved};
use embermesh_chaos::{beats, counter};
use embermesh_engine::service::Body;
use embermesh_types::mesh_api::{ServiceLog, Status};
use embermesh_types::service::{FORWARD_PROTOCOL, Workload};
use embermesh_types::volume::Volumes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::header::HOST;
use hyper::{Method, Request, Response, StatusCode, http};
use serde_json::{Value, json};
use tokio::time::timeout;
use uuid::Uuid;

use super::traffic::CALL_TIMEOUT;
use crate::commands::client::{Client, ClientError};
use crate::lab::local_mesh::{service, shell_word};

pub(crate) const COMMAND: &str = "__scenario";
const VOLUME: &str = "EMBERMESH_VOLUME";
/// A longer error page is not quoted.
const MOST_ERROR_BYTES: usize = 64 << 10;
const QUOTED_CHARS: usize = 500;
const QUOTED_LINES: usize = 10;

static PROCESS: LazyLock<String> = LazyLock::new(|| format!("{:08x}", Uuid::new_v4().as_fields().0));

/// `embermesh __scenario http|tcp|worker [BEATS]`.
pub(crate) fn serve(mut args: impl Iterator<Item = String>) -> ExitCode {
    let workload = args.next().unwrap_or_default();
    let beating = args.next().map(|file| thread::spawn(move || beats::keep_beating(file.as_ref(), &PROCESS)));
    if workload == "http" {
        return service::serve(respond);
    } else if workload == "tcp" {
        let volume: &Path = PathBuf::from(env::var_os(VOLUME).unwrap_or_default()).leak();
        return service::accept(|stream| counter::answer_connection(stream, volume, &PROCESS));
    }
    if let Some(Ok(Err(error))) = beating.map(JoinHandle::join) {
        eprintln!("error: the worker can't write its beats: {error}");
    }
    ExitCode::FAILURE
}

/// A path that is no script is a readiness probe.
fn respond(request: Request<Body>) -> Response<Body> {
    match (request.uri().path(), env::var_os(VOLUME)) {
        (counter::PATH, Some(volume)) => counter::response(volume.as_ref(), &PROCESS),
        (path, _) => Script::of_path(path).map(Script::response).unwrap_or_default(),
    }
}

/// The `exec` of a service that this program plays. It beats into the report, if there is one.
pub(super) fn exec(action: &Action, report: Option<&Path>) -> anyhow::Result<Value> {
    let settings = action.own_service();
    let workload = match settings.workload() {
        Workload::Http => "http",
        Workload::Tcp => "tcp",
        Workload::Worker => "worker",
    };
    let beats = report.and_then(|report| beats::file(report, action)).map(path::absolute).transpose()?;
    let beats = beats.map(|file| shell_word(&file)).unwrap_or_default();
    service::exec_with(&format!("{COMMAND} {workload} {beats}"), settings)
}

/// Moves the service's volume to the client's node.
pub(crate) async fn fetch_volume(client: Client, action: Action) -> anyhow::Result<()> {
    let Status { node_id, .. } = client.get("/mesh/v1/status").await?.parse()?;
    let path = volume_path(&client, &action).await? + "/move";
    client.send(Method::POST, &path, Some(&json!({"to": node_id})), CALL_TIMEOUT).await?.ok()?;
    Ok(())
}

/// Deletes the service and its volume, which would keep its node from leaving.
pub(crate) async fn delete_with_volume(client: &Client, action: &Action) -> anyhow::Result<()> {
    client.delete(&format!("/api/v1/namespaces/{}/actions/{}", action.namespace(), action.name)).await?;
    client.send(Method::DELETE, &volume_path(client, action).await?, None::<&()>, CALL_TIMEOUT).await?.ok()?;
    Ok(())
}

async fn volume_path(client: &Client, action: &Action) -> anyhow::Result<String> {
    let path = format!("/mesh/v1/namespaces/{}/volumes", action.namespace());
    let Volumes { volumes, .. } = client.get(&path).await?.parse()?;
    let volume = volumes.iter().find(|volume| volume.service == action.name).context("no node has the volume")?;
    Ok(format!("{path}/{}", volume.place.id))
}

pub(crate) async fn call(client: &Client, action: &Action, script: Script) -> Ending {
    if action.moves_volume(script.n) {
        // A move that fails breaks no promise.
        tokio::spawn(fetch_volume(client.clone(), action.clone()));
    }
    let called = async {
        if action.tcp {
            return ask_by_tcp(client, action).await;
        }
        let sender = match connect(client).await {
            Ok(sender) => sender,
            Err(error) => return (Outcome::Unreached, error.to_string()),
        };
        let ending = match action.run {
            Some(_) => visit(sender, action, action.path_of_call(script.n)).await,
            None => ask_own(sender, action, script).await,
        };
        // A body that breaks at once may take its head along.
        ending.unwrap_or_else(|error| (Outcome::Failed, error.to_string()))
    };
    // A user's server may take its timeout for the head and for the body, after the longest wait for a slot.
    let patience = if action.run.is_some() { CALL_TIMEOUT + 2 * action.timeout.0 } else { CALL_TIMEOUT };
    timeout(patience, called).await.unwrap_or_else(|_| (Outcome::Silent, format!("no end within {patience:?}")))
}

/// Asks a user's server for each of its paths. A wrong command or path would otherwise look like a broken mesh.
pub(super) async fn try_paths(client: &Client, action: &Action) -> anyhow::Result<()> {
    for n in 0..action.paths.len().max(1) as u64 {
        let (outcome, said) = call(client, action, Script { n, ms: 0, reader: Reader::Reads }).await;
        ensure!(
            outcome == Outcome::Answered,
            "the server `{}` fails before any fault, so check its `run`, `paths` and `memory_mb`: {said}{}",
            action.name,
            last_lines(client, action).await
        );
    }
    Ok(())
}

/// What a server has printed last. The ingress shows none of it.
async fn last_lines(client: &Client, action: &Action) -> String {
    let answer = client.get(&format!("/mesh/v1/namespaces/{}/logs?service={}", action.namespace(), action.name)).await;
    let ServiceLog { lines, .. } = answer.and_then(|answer| answer.parse()).unwrap_or_default();
    lines[lines.len().saturating_sub(QUOTED_LINES)..].iter().map(|line| format!("\n  {}", line.text)).collect()
}

/// The ingress has another port after each start.
async fn connect(client: &Client) -> anyhow::Result<SendRequest<Body>> {
    let status = client.send(Method::GET, "/mesh/v1/status", None::<&()>, CALL_TIMEOUT).await?.ok()?.parse()?;
    service::connect(status).await
}

/// Connects as `forward` does.
async fn ask_by_tcp(client: &Client, action: &Action) -> Ending {
    let path = format!("/mesh/v1/namespaces/{}/forward?service={}", action.namespace(), action.name);
    match client.upgrade(&path, FORWARD_PROTOCOL, Default::default(), CALL_TIMEOUT).await {
        Ok(connection) => counter::ask_connection(connection).await,
        Err(ClientError::Api { status, error, .. }) => unserved(status, error),
        Err(error @ ClientError::Deadline { .. }) => (Outcome::Silent, error.to_string()),
        Err(error) => (Outcome::Unreached, error.to_string()),
    }
}

/// Calls this program's own server, for a write or for a stream.
async fn ask_own(sender: SendRequest<Body>, action: &Action, script: Script) -> anyhow::Result<Ending> {
    let is_write = action.volume.is_some();
    let request = if is_write { Request::post(counter::PATH) } else { script.request() };
    let (head, body) = send(sender, action, request).await?.into_parts();
    Ok(match head.status {
        StatusCode::OK if is_write => counter::read(service::boxed(body)).await,
        StatusCode::OK => script.read(service::boxed(body)).await,
        status => unserved(status, error_text(body).await),
    })
}

/// A user's server may answer with any status, so none is the mesh's mistake.
async fn visit(sender: SendRequest<Body>, action: &Action, path: &str) -> anyhow::Result<Ending> {
    let (head, mut body) = send(sender, action, Request::get(path)).await?.into_parts();
    if head.status.is_client_error() || head.status.is_server_error() {
        let is_refusal = matches!(head.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
        let outcome = if is_refusal { Outcome::Refused } else { Outcome::Failed };
        return Ok((outcome, format!("GET {path}: {}: {}", head.status, error_text(body).await)));
    }
    let reading = async {
        while body.frame().await.transpose()?.is_some() {}
        Ok::<_, hyper::Error>(())
    };
    Ok(match timeout(action.timeout.0, reading).await {
        Ok(Ok(())) => (Outcome::Answered, String::new()),
        Ok(Err(error)) => (Outcome::Cut, format!("GET {path}: {error}")),
        Err(_) => (Outcome::Failed, format!("GET {path}: the body did not end within {}", action.timeout)),
    })
}

async fn send(
    mut sender: SendRequest<Body>,
    action: &Action,
    request: http::request::Builder,
) -> anyhow::Result<Response<Incoming>> {
    let request = request.header(HOST, format!("{}.{}.localhost", action.name, action.namespace()));
    Ok(sender.send_request(request.body(Body::default())?).await?)
}

/// The beginning of a body, in one line.
async fn error_text(body: Incoming) -> String {
    let bytes = Limited::new(body, MOST_ERROR_BYTES).collect().await.unwrap_or_default().to_bytes();
    let line = Vec::from_iter(String::from_utf8_lossy(&bytes).split_whitespace()).join(" ");
    line.chars().take(QUOTED_CHARS).collect()
}
