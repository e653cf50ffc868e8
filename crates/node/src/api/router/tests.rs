#![allow(clippy::unwrap_used)]

use std::time::Duration;

use embermesh_http::{Content, Headers};
use http::HeaderMap;
use serde_json::{Value, json as object};
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::*;
use crate::api::body::{self, Intake};
use crate::api::request::{JSON, json, with_body};
use crate::api::routes::{GET, POST};
use crate::invoke::invocation::InvokeError;

impl AsRef<Self> for ApiState {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// The request that these bytes begin, and the client's end of its connection.
pub(in crate::api) async fn received(bytes: impl AsRef<[u8]>) -> (server::Request, DuplexStream) {
    let (mut client, stream) = tokio::io::duplex(1 << 16);
    client.write_all(bytes.as_ref()).await.unwrap();
    (server::Connection::new(stream).next_request().await.unwrap(), client)
}

pub(in crate::api) fn text_of(response: &Response) -> String {
    let Content::Full(body) = &response.body else { panic!("{response:?}") };
    String::from_utf8(body.to_vec()).unwrap()
}

/// Routes that need no node.
pub(in crate::api) fn routes() -> Vec<Route<ApiState>> {
    async fn named(_: Arc<ApiState>, request: Request) -> Answer {
        let named =
            object!({"namespace": request.namespace()?, "name": request.path("name")?, "id": request.transaction()});
        json(StatusCode::OK, &named)
    }
    async fn busy(_: Arc<ApiState>, _: Request) -> Answer {
        let retry_after = Duration::from_millis(1_200);
        Err(InvokeError::QueueFull {
            name: "hello".to_owned(),
            limit: embermesh_core::cause::QueueLimit::Calls,
            retry_after,
        }
        .into())
    }
    async fn echo(_: Arc<ApiState>, mut request: Request) -> Answer {
        let body = request.read(&Intake::new("the parameters", 7, "send less")).await?;
        body::check_object("the parameters", &body)?;
        Ok(with_body(StatusCode::OK, JSON, body))
    }
    vec![
        route(GET, "/{namespace}/{name}", Access::AnyKey, named),
        route(POST, "/{namespace}/{name}", Access::AnyKey, echo),
        route(POST, "/busy", Access::AnyKey, busy),
    ]
}

async fn call(
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &'static str,
) -> (StatusCode, HeaderMap, String) {
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let sent = format!("{method} {path} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    let response =
        Router::new(routes(), ApiState::new(true)).answer(received(sent).await.0, &mut Client::default()).await;
    (response.status, response.headers.to_map(), text_of(&response))
}

#[test]
fn redundant_slashes_are_left_out_of_a_path() {
    for (sent, plain) in
        [("/api/v1/", "/api/v1"), ("//api//v1", "/api/v1"), ("//", "/"), ("/", "/"), ("/a%2F%2Fb", "/a%2F%2Fb")]
    {
        assert_eq!(without_empty_parts(sent), plain);
    }
}

#[tokio::test]
async fn every_refusal_has_an_error_and_the_transaction_id_as_its_code() {
    for (method, path, body, status, words) in [
        ("GET", "/nowhere/at/all", "", 404, "`/nowhere/at/all`"),
        ("DELETE", "/_/hello", "", 405, "DELETE"),
        ("POST", "/_/hello", "[1]", 400, "line 1 column"),
        ("POST", "/_/hello", "{\"a\":12}", 413, "8 bytes, and 7 are allowed"),
        ("GET", "/_/%ff", "", 400, "path"),
        ("POST", "/busy", "", 429, "hello"),
    ] {
        let (answered, headers, text) = call(method, path, &[("x-request-id", "tid-1")], body).await;
        assert_eq!(answered.as_u16(), status, "{method} {path}: {text}");
        let json: Value = serde_json::from_str(&text).unwrap();
        assert!(json["error"].as_str().unwrap().contains(words), "{method} {path}: {text}");
        assert_eq!(json["code"], "tid-1");
        assert_eq!([&headers["x-request-id"], &headers["content-type"]], ["tid-1", JSON]);
        assert_eq!(headers["access-control-allow-origin"], "*");
    }
}

#[tokio::test]
async fn a_retry_is_asked_for_in_whole_seconds_and_not_too_early() {
    let (_, headers, _) = call("POST", "/busy", &[], "").await;
    assert_eq!(headers["retry-after"], "2");
}

#[tokio::test]
async fn options_are_answered_everywhere_as_browsers_want_them() {
    for path in ["/_/hello", "/busy", "/nowhere/at/all"] {
        let (status, headers, body) = call("OPTIONS", path, &[("origin", "https://example.org")], "").await;
        assert_eq!((status, body.as_str()), (StatusCode::OK, ""), "{path}");
        assert_eq!(headers["access-control-allow-origin"], "*");
        assert!(headers["access-control-allow-methods"].to_str().unwrap().contains("PUT"));
        assert!(headers["access-control-allow-headers"].to_str().unwrap().contains("Authorization"));
    }
}

#[tokio::test]
async fn an_underscore_is_the_callers_namespace_and_names_are_decoded() {
    let (_, _, text) = call("GET", "/_/a%20b%2Fc", &[("authorization", "Basic whatever")], "").await;
    let named: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&named["namespace"], &named["name"]), (&"guest".into(), &"a b/c".into()));
    let (_, _, text) = call("GET", "/other/x", &[], "").await;
    assert!(text.contains("\"other\""), "{text}");
}

#[tokio::test]
async fn a_callers_transaction_id_is_kept_if_it_is_one_and_replaced_if_not() {
    let (_, headers, text) = call("GET", "/_/x", &[("x-request-id", "a-b_c.1:2")], "").await;
    assert_eq!(headers["x-request-id"], "a-b_c.1:2");
    assert!(text.contains("a-b_c.1:2"), "{text}");
    let long = "x".repeat(129);
    for bad in ["", "a b", "\"x\"", &long] {
        let (_, headers, _) = call("GET", "/_/x", &[("x-request-id", bad)], "").await;
        let id = headers["x-request-id"].to_str().unwrap();
        assert!(id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit()), "{bad}: {id}");
    }
    let state = ApiState::new(false);
    assert_ne!(state.transaction(&Headers::default()), state.transaction(&Headers::default()));
}

#[tokio::test]
async fn a_page_of_another_site_is_refused_and_one_of_this_host_is_not() {
    for (origin, status) in [
        ("http://localhost:3000", 200),
        ("http://127.0.0.1:8080", 200),
        ("http://[::1]:8080", 200),
        ("HTTP://LocalHost.:8080", 200),
        ("https://example.org", 403),
        ("http://localhost.example.org", 403),
        ("http://127.0.0.1.example.org", 403),
        ("null", 403),
    ] {
        let (answered, _, text) = call("POST", "/_/x", &[("origin", origin)], "{}").await;
        assert_eq!(answered.as_u16(), status, "{origin}: {text}");
    }
    // After DNS rebinding, a browser treats the request as same-origin and sends no `Origin`.
    for (host, status) in [
        ("localhost:3233", 200),
        ("localhost", 200),
        ("127.0.0.1:3233", 200),
        ("[::1]:3233", 200),
        ("LOCALHOST:3233", 200),
        ("localhost.", 200),
        ("127.0.0.2", 200),
        ("api.localhost", 200),
        ("example.org:3233", 403),
        ("localhost.example.org.", 403),
        ("notlocalhost", 403),
        ("localhost..", 403),
        ("0.0.0.0", 403),
        ("127.0.0.1.example.org", 403),
    ] {
        let (answered, _, text) = call("GET", "/_/x", &[("host", host)], "").await;
        assert_eq!(answered.as_u16(), status, "{host}: {text}");
    }
    let (request, _) = received("GET /_/x HTTP/1.1\r\nOrigin: https://example.org\r\n\r\n").await;
    assert_eq!(
        Router::new(routes(), ApiState::new(false)).answer(request, &mut Client::default()).await.status,
        StatusCode::OK
    );
}
