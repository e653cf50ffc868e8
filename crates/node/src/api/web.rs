//! Web actions: `/api/v1/web/{namespace}/{package or default}/{action}[.extension][/path]`.
//!
//! A web action is an ordinary blocking invocation. `argument` converts the HTTP request to the function's argument,
//! and `response` converts the result to the HTTP response. This is the only route that pages of other sites may call.

use std::time::Duration;

use axum::extract::State;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_REQUEST_HEADERS, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;

use super::body::Intake;
use super::error::ApiError;
use super::invoke::{MAX_WAIT_MS, of_activation};
use super::request::{ANY_ORIGIN, Answer, Request, empty};
use super::{Shared, unsupported};
use crate::guest::GUEST;
use crate::invocation::{Call, Invoked, Wait};
use crate::registry::annotations::{CUSTOM_OPTIONS, RAW_HTTP, WEB_EXPORT};
use crate::target::Target;

mod argument;
mod auth;
mod error;
mod media;
mod response;
mod url;

pub(super) use error::WebError;
use url::WebUrl;

const METHODS: HeaderValue = HeaderValue::from_static("OPTIONS, GET, DELETE, POST, PUT, HEAD, PATCH");
const HEADERS: HeaderValue =
    HeaderValue::from_static("Authorization, Origin, X-Requested-With, Content-Type, Accept, User-Agent");
/// A policy that allows a page's usual features but denies it the API's origin.
const SANDBOX: HeaderValue = HeaderValue::from_static(
    "sandbox allow-scripts allow-forms allow-modals allow-popups allow-popups-to-escape-sandbox allow-downloads",
);

pub(super) async fn serve(State(front): State<Shared>, mut asked: Request) -> Response {
    let (answer, default_cors) = match exported(&front, asked.sent_path()).await {
        Ok((url, target)) if target.action.has_flag(CUSTOM_OPTIONS) => {
            (run(&front, &mut asked, url, target).await, false)
        }
        Ok(_) if asked.method() == Method::OPTIONS => (Ok(empty(StatusCode::OK)), true),
        Ok((url, target)) => (run(&front, &mut asked, url, target).await, true),
        Err(error) => (Err(error), true),
    };
    let mut response = asked.respond(answer);
    let headers = response.headers_mut();
    if default_cors {
        add_cors(headers, asked.headers());
    }
    // Without the sandbox, a script injected into the page (through its query, say) could use the whole API.
    if headers.get(CONTENT_TYPE).is_some_and(media::may_run_scripts) && front.desk.trusts_page_of(&asked) {
        sandbox(headers);
    }
    response
}

/// Adds the sandbox policy unless the action set its own `sandbox` directive. The action's other policies stay in
/// force, because browsers apply all of them.
fn sandbox(headers: &mut HeaderMap) {
    let policies = headers.get_all(CONTENT_SECURITY_POLICY).iter().filter_map(|policy| policy.to_str().ok());
    let mut directives =
        policies.flat_map(|policy| policy.split([';', ','])).filter_map(|text| text.split_whitespace().next());
    if !directives.any(|name| name.eq_ignore_ascii_case("sandbox")) {
        headers.append(CONTENT_SECURITY_POLICY, SANDBOX);
    }
}

/// The web action of a path. The error does not tell whether a private action of that name exists.
async fn exported(front: &Shared, path: &str) -> Result<(WebUrl, Target), ApiError> {
    let url = WebUrl::parse(path).ok_or(WebError::NotFound)?;
    match front.node.resolve(&url.namespace, &url.name).await {
        Ok(target) if target.action.has_flag(WEB_EXPORT) => Ok((url, target)),
        _ => Err(unsupported::system_action(&url.namespace, &url.name).unwrap_or(WebError::NotFound.into())),
    }
}

async fn run(front: &Shared, asked: &mut Request, url: WebUrl, target: Target) -> Answer {
    // The guest's key is public, so it counts only from callers that may use the REST API anyway.
    let user = auth::user(asked.headers()).filter(|_| front.desk.admits(asked));
    // A browser sends no credentials with a preflight.
    if asked.method() != Method::OPTIONS {
        auth::check(&target.action, asked.headers(), user)?;
    }
    let body = read_body(front, asked).await?;
    let http = argument::Http {
        method: asked.method(),
        headers: asked.headers(),
        path: &url.rest,
        query: asked.query().as_str(),
        body,
        user,
    };
    let call = Call {
        params: if target.action.has_flag(RAW_HTTP) { http.raw() } else { http.parsed()? },
        namespace: url.namespace,
        name: url.name,
        transaction_id: asked.transaction().to_owned(),
        subject: GUEST.to_owned(),
    };
    let wait = Wait::For(Duration::from_millis(MAX_WAIT_MS));
    let (response, activation_id) = match front.node.run_call(target, call, wait).await? {
        Invoked::Ended(record) => {
            (response::of(&record.response, url.extension, asked.headers()), record.activation_id)
        }
        Invoked::Accepted { activation_id } => (Err(WebError::NotReady), activation_id),
    };
    let response = response.unwrap_or_else(|error| ApiError::from(error).response(asked.transaction()));
    Ok(of_activation(response, &activation_id))
}

async fn read_body(front: &Shared, asked: &mut Request) -> Result<Bytes, ApiError> {
    let intake = Intake::new(argument::BODY, front.node.limits().payload_max.bytes(), "Pass large data by reference.");
    asked.read_bytes(&intake).await.map_err(|error| match error {
        ApiError::TooLarge { bytes, limit, advice, .. } => WebError::TooLarge { bytes, limit, advice }.into(),
        other => other,
    })
}

/// Allows every site. A header that the action has set stays, since browsers refuse two of them.
fn add_cors(response: &mut HeaderMap, request: &HeaderMap) {
    response.entry(ACCESS_CONTROL_ALLOW_ORIGIN).or_insert(ANY_ORIGIN);
    response.entry(ACCESS_CONTROL_ALLOW_METHODS).or_insert(METHODS);
    let wanted = request.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    response.entry(ACCESS_CONTROL_ALLOW_HEADERS).or_insert(wanted.unwrap_or(HEADERS));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_policy_with_a_sandbox_of_its_own_replaces_the_nodes() {
        for (own, is_added) in [
            ("frame-ancestors 'none'", true),
            ("img-src sandbox", true),
            ("img-src *; Sandbox allow-same-origin", false),
        ] {
            let mut headers = HeaderMap::from_iter([(CONTENT_SECURITY_POLICY, HeaderValue::from_static(own))]);
            sandbox(&mut headers);
            assert_eq!(headers.values().any(|policy| *policy == SANDBOX), is_added, "{own}");
        }
    }
}
