//! The request that a schedule sends. Its parameters describe it, and the response becomes the result of its activation.

use std::collections::BTreeMap;

use embermesh_engine::service::Body;
use embermesh_store::ActivationStatus;
use embermesh_types::json::Json;
use embermesh_types::service;
use embermesh_types::text::shortened;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT};
use http::{Request, Response};
use http_body_util::BodyExt as _;
use serde_json::json;
use tokio::time::Instant;

use super::{Error, Services, relay};
use crate::actions::registry::entity::Action;
use crate::containers::outcome::Outcome;
use crate::invoke::Activation;

/// The parameter with a tick's time.
pub(crate) const TIME: &str = "__tick";
/// The header with that time. The ingress passes on no such header.
pub(crate) const TIME_HEADER: &str = "x-embermesh-tick";
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// How much of a response's body the record keeps.
const KEPT_BYTES: usize = 4096;

/// Marks the request of a tick, which is journaled work.
#[derive(Debug, Clone, Copy)]
pub(super) struct Journaled;

impl Services {
    /// Sends the request of a tick that its namespace's limits have admitted, and waits for the end of the response.
    pub(crate) async fn send_tick(&self, Activation { entry, call, .. }: &Activation) -> Outcome {
        let began = Instant::now();
        let (mut head, body) = match request_of(entry, &call.params) {
            Ok(request) => request.into_parts(),
            Err(why) => return Outcome::failed(ActivationStatus::ApplicationError, &why),
        };
        let mut report = self.report(entry, &mut head);
        let result = self.call_admitted(entry, Request::from_parts(head, body), None, &mut report).await;
        let outcome = match result.inspect_err(|error| report.fail(error)) {
            Ok(response) => self.outcome_of(response).await,
            Err(error @ (Error::Refused(_) | Error::VolumeAway { .. })) => {
                return Outcome::failed(ActivationStatus::InternalError, &error.to_string());
            }
            Err(error @ Error::NodeGone) => Outcome::interrupted(&error.to_string()),
            Err(error) => Outcome {
                timed_out: matches!(error, Error::Timeout { .. }),
                ..Outcome::failed(ActivationStatus::DeveloperError, &error.to_string())
            },
        };
        Outcome { took: began.elapsed(), ..outcome }
    }

    async fn outcome_of(&self, response: Response<Body>) -> Outcome {
        let (status, mut body, mut kept) = (response.status(), response.into_body(), Vec::<u8>::new());
        while let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => kept.extend(frame.into_data().unwrap_or_default().iter().take(KEPT_BYTES - kept.len())),
                // A drain cuts long responses.
                Err(error) if self.context.driver().look(|core| core.draining()) => {
                    return Outcome::interrupted(&format!(
                        "the service answered {status}, but its body broke off while the node stopped or drained: {error}"
                    ));
                }
                Err(error) => {
                    let why = format!("the service answered {status}, but its body broke off: {error}");
                    return Outcome::failed(ActivationStatus::DeveloperError, &why);
                }
            }
        }
        let mut result = json!({"status": status.as_u16(), "body": String::from_utf8_lossy(&kept)});
        if !status.is_success() {
            result["error"] = format!("the service answered {status}").into();
        }
        Outcome::of_result(&result.to_string().into())
    }
}

/// `params` is a JSON object.
pub(crate) fn request_of(action: &Action, params: &[u8]) -> Result<Request<Body>, String> {
    let params: BTreeMap<String, Json> = serde_json::from_slice(params).map_err(|error| error.to_string())?;
    if let Some(other) = params.keys().find(|key| !["method", "path", "body", TIME].contains(&key.as_str())) {
        return Err(format!(
            "a request to the service `{}` has no parameter `{}`: give `method`, `path` or `body`",
            action.name,
            shortened(other, 80)
        ));
    }
    let text = |key: &str, usual: &str| params.get(key).map_or_else(|| usual.to_owned(), Json::to_text);
    let (method, body) = (text("method", "POST").to_ascii_uppercase(), text("body", ""));
    if !METHODS.contains(&method.as_str()) {
        return Err(format!(
            "a schedule can't send the method `{}`: use {}",
            shortened(&method, 80),
            METHODS.join(", ")
        ));
    }
    let mut request = Request::builder()
        .extension(Journaled)
        .method(method.as_str())
        .uri(service::path(&text("path", "/"))?)
        .header(USER_AGENT, "embermesh-schedule")
        .header(TIME_HEADER, text(TIME, ""))
        .header(CONTENT_LENGTH, body.len());
    for (name, value) in &action.visitor_headers() {
        request = request.header(name, value);
    }
    if let Some(given) = params.get("body") {
        let is_text = given.get().starts_with('"');
        request = request.header(CONTENT_TYPE, if is_text { "text/plain; charset=utf-8" } else { "application/json" });
    }
    request.body(relay::full(body.into())).map_err(|error| format!("the parameters make no HTTP request: {error}"))
}
