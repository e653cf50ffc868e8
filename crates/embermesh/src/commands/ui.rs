//! `embermesh ui`: serves the live page on loopback, and passes its requests on with the user's key.
//!
//! Web actions run on the API's origin, so no credential may reach a page there. This origin serves only the page's own files
//! and JSON.

mod session;

use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_http::Response;
use embermesh_http::server::{Connection, Request};
use embermesh_node::api::page;
use embermesh_types::trace::TraceParent;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{CommandError, Exit, top};
use crate::commands::cli::UiArgs;
use crate::commands::client::Client;
use crate::commands::output::Output;
use crate::lab::harness::interruption;
use session::Session;

const MOST_CONNECTIONS: usize = 256;
const MOST_BODY_BYTES: u64 = 1 << 20;
/// For an idle connection, and for a command such as a drain.
const PATIENCE: Duration = Duration::from_secs(70);
/// How the page reads a service, and what it gets of that. Parameters and annotations may hold credentials.
const DEPLOYMENT_QUERY: &str = "code=false&urls=true";
const DEPLOYMENT_FIELDS: [&str; 3] = ["version", "urls", "exec"];

struct Proxy {
    client: Client,
    session: Mutex<Session>,
}

type Refusal = (StatusCode, String);

pub(super) async fn run(client: Client, args: &UiArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    top::overview(&client, "limit=1").await?;
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind(("127.0.0.1", port))
        .await
        .map_err(|error| CommandError::Input(format!("port {port} can't be used ({error}): give another --port")))?;
    let ((session, code), mut interrupted) = (Session::new(), std::pin::pin!(interruption()?));
    let url = format!("http://{}/ui/#code={code}", listener.local_addr()?);
    output.answer(json!({"url": url}).to_string().as_bytes(), || url.clone())?;
    output.remark("This address signs one browser tab in, within five minutes. Ctrl-C signs it out.");
    let _forwarding = (!args.no_browser).then(|| open_browser(&url));
    let (proxy, mut connections) = (Arc::new(Proxy { client, session: session.into() }), JoinSet::new());
    loop {
        tokio::select! {
            _ = &mut interrupted => return Ok(Exit::Ok),
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MOST_CONNECTIONS => {
                connections.spawn(proxy.clone().serve(accepted?.0));
            }
        }
    }
}

/// Other users can read a command line, so the browser gets a private file that leads to the address.
fn open_browser(url: &str) -> std::io::Result<NamedTempFile> {
    let mut file = NamedTempFile::with_suffix(".html")?;
    write!(file, r#"<meta http-equiv="refresh" content="0;url={url}">"#)?;
    tokio::process::Command::new("xdg-open")
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(file)
}

impl Proxy {
    async fn serve(self: Arc<Self>, stream: TcpStream) {
        let mut connection = Connection::new(stream);
        let mut exchange = async || {
            let Some(request) = connection.next_request().await else { return false };
            let answer = self.answer(request).await;
            connection
                .respond(answer.unwrap_or_else(|(status, why)| as_json(status, json!({"error": why}).to_string())))
                .await
        };
        while timeout(2 * PATIENCE, exchange()).await == Ok(true) {}
        connection.close().await;
    }

    async fn answer(&self, mut request: Request) -> Result<Response, Refusal> {
        if let Some(file) = request.path().strip_prefix("/ui/").and_then(page::file) {
            return Ok(file);
        }
        let mut body = Vec::new();
        request.body.read_to_end(&mut body, MOST_BODY_BYTES).await.map_err(|_| {
            (StatusCode::PAYLOAD_TOO_LARGE, "The page sends 1 MiB at most: use `embermesh invoke`.".to_owned())
        })?;
        let session = || self.session.lock();
        if request.path() == "/session"
            && let Some(token) = session().sign_in(&body)
        {
            return Ok(as_json(StatusCode::OK, json!(token).to_string()));
        }
        let token = request.headers.get("authorization").and_then(|sent| sent.strip_prefix(b"Bearer "));
        if !token.is_some_and(|token| session().admits(token)) {
            return Err((StatusCode::UNAUTHORIZED, "Run `embermesh ui` to sign in.".to_owned()));
        }
        if !is_for_page(&request.method, request.path(), request.query()) {
            return Err((
                StatusCode::FORBIDDEN,
                "`embermesh ui` forwards only the API routes that its page uses.".to_owned(),
            ));
        }
        let body = (!body.trim_ascii().is_empty()).then(|| serde_json::from_slice::<&RawValue>(&body)).transpose();
        let body = body.map_err(|error| (StatusCode::BAD_REQUEST, format!("The parameters are not JSON: {error}.")))?;
        let client = self.client.clone().with_trace(request.headers.text("traceparent").and_then(TraceParent::parse));
        let target = format!("{}?{}", request.path(), request.query());
        let answer = client.send(request.method.clone(), &target, body.as_ref(), PATIENCE).await;
        let answer = answer.map_err(|error| (StatusCode::BAD_GATEWAY, error.to_string()))?;
        if request.query() == DEPLOYMENT_QUERY && answer.status.is_success() {
            let mut action: Map<String, Value> = answer.parse().unwrap_or_default();
            action.retain(|field, _| DEPLOYMENT_FIELDS.contains(&field.as_str()));
            return Ok(as_json(answer.status, Value::from(action).to_string()));
        }
        Ok(as_json(answer.status, answer.body))
    }
}

/// A token reaches less than its key: no code, no other keys, no web actions.
fn is_for_page(method: &Method, path: &str, query: &str) -> bool {
    // A gateway in front of the node might resolve these.
    let path = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/");
    let parts: Vec<_> = path.split('/').skip(1).collect();
    let wanted = match parts[..] {
        ["mesh", "v1", "overview"]
        | ["mesh", "v1", "namespaces", _, "logs", _]
        | ["mesh", "v1", "namespaces", _, "logs" | "requests" | "volumes"]
        | ["api", "v1", "namespaces", _, "activations", ..] => Method::GET,
        // With other queries, these two give code.
        ["mesh", "v1", "namespaces", _, "history", ..] if query.is_empty() => Method::GET,
        ["api", "v1", "namespaces", _, "actions", ..] if query == DEPLOYMENT_QUERY => Method::GET,
        ["mesh", "v1", "nodes", .., "drain" | "undrain" | "pause" | "veto"]
        | ["mesh", "v1", "namespaces", _, "cancel"]
        | ["mesh", "v1", "namespaces", _, "restart", ..]
        | ["api", "v1", "namespaces", _, "actions", ..] => Method::POST,
        _ => return false,
    };
    *method == wanted && parts.iter().all(|part| !["", ".", ".."].contains(part))
}

fn as_json(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(status, body);
    response.headers.append("content-type", "application/json");
    response.headers.append("x-content-type-options", "nosniff");
    response.headers.append("cache-control", "no-store");
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_path_leads_to_code_keys_or_web_actions() {
        assert!(is_for_page(&Method::GET, "/api/v1/namespaces/_/activations", ""));
        assert!(!is_for_page(&Method::GET, "/mesh/v1/namespaces/_/history/a", "version=0.0.1"));
        for path in [
            "/mesh/v1/keys",
            "/api/v1/web/guest/default/a",
            "/api/v1/namespaces/_/actions/a",
            "/api/v1/namespaces//activations/actions/a",
            "/api/v1/namespaces/_/activations/%2E.%2Factions/a",
        ] {
            assert!(!is_for_page(&Method::GET, path, ""), "{path}");
        }
    }
}
