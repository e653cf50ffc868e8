//! Web actions: `/api/v1/web/{namespace}/{package or default}/{action}[.extension][/path]`.
//!
//! A web action is an ordinary blocking invocation. `argument` converts the HTTP request to the function's argument,
//! and `response` converts the result to the HTTP response. This is the only route that pages of other sites may call.

use std::time::Duration;

use bytes::Bytes;
use embermesh_host::blocking::aside_if_large;
use embermesh_http::{Content, Headers};
use embermesh_types::annotations::{CUSTOM_OPTIONS, RAW_HTTP, WEB_EXPORT};
use embermesh_types::payload::MAX_PARAMETERS_BYTES;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use http::{HeaderMap, Method, StatusCode};

use super::access::AccessError;
use super::body::Intake;
use super::error::ApiError;
use super::invoke::{MAX_WAIT_MS, admit_unread, may_be_refused_unread, of_activation};
use super::media_type::MediaType;
use super::request::{Answer, Request, empty};
use super::room::Booking;
use super::router::refusal;
use super::{Shared, content, unsupported};
use crate::actions::target::Target;
use crate::invoke::invocation::{Call, Invoked, Wait};
use crate::security::caches;
use crate::security::guest::GUEST;

mod argument;
mod auth;
pub(super) mod caller;
mod error;
mod media;
mod response;
mod url;

pub(super) use error::WebError;
use media::Class;
use url::WebUrl;

/// An action that hangs until the default time limit fails just after the usual wait, and must not be told as accepted.
const WAIT_FOR_TIMEOUT_MS: u64 = MAX_WAIT_MS + 10_000;
const ADVICE: &str = "The limit is `limits.payload_max`: raise it, or pass large data by reference.";
const GROWN: &str = "The text has grown to this size as a JSON string: send it as application/octet-stream.";
const POLICY: &str = "content-security-policy";
const METHODS: &str = "OPTIONS, GET, DELETE, POST, PUT, HEAD, PATCH";
const HEADERS: &str = "Authorization, Origin, X-Requested-With, Content-Type, Accept, User-Agent";
/// A policy that allows a page's usual features but denies it the API's origin.
const SANDBOX: &str =
    "sandbox allow-scripts allow-forms allow-modals allow-popups allow-popups-to-escape-sandbox allow-downloads";

pub(super) async fn serve(front: Shared, mut request: Request) -> Answer {
    let (answer, default_cors) = match exported(&front, request.sent_path()).await {
        Ok((url, target)) if target.action.has_flag(CUSTOM_OPTIONS) => {
            (run(&front, &mut request, url, target).await, false)
        }
        Ok(_) if request.method() == Method::OPTIONS => (Ok(empty(StatusCode::OK)), true),
        Ok((url, target)) => (run(&front, &mut request, url, target).await, true),
        Err(ApiError::NoGateway) => (unsupported::gateway(request.sent_path()), true),
        Err(error) => (Err(error), true),
    };
    let mut response = match answer {
        Ok(response) => response,
        Err(error) => {
            Box::pin(front.state.pace(&error, request.announced_bytes())).await;
            refusal(&error, request.transaction())
        }
    };
    let headers = &mut response.headers;
    if default_cors {
        add_cors(headers, request.headers());
    }
    // Without the sandbox, a script injected into the page (through its query, say) could use the whole API.
    if headers.get("content-type").is_some_and(media::may_run_scripts) && front.state.trusts_page_of(&request) {
        sandbox(headers);
    }
    Ok(response)
}

/// Adds the sandbox policy unless the action set its own `sandbox` directive. The action's other policies stay in
/// force, because browsers apply all of them.
fn sandbox(headers: &mut Headers) {
    let policies = headers.get_all(POLICY).filter_map(|policy| str::from_utf8(policy).ok());
    let has_sandbox = policies
        .flat_map(|policy| policy.split([';', ',']))
        .filter_map(|text| text.split_whitespace().next())
        .any(|name| name.eq_ignore_ascii_case("sandbox"));
    if !has_sandbox {
        headers.append(POLICY, SANDBOX);
    }
}

/// The web action of a path. The error does not tell whether a private action of that name exists.
async fn exported(front: &Shared, path: &str) -> Result<(WebUrl, Target), ApiError> {
    let url = WebUrl::parse(path).ok_or(WebError::NotFound)?;
    match front.node.actions.resolve(&url.namespace, &url.name).await {
        Ok(target) if target.action.has_flag(WEB_EXPORT) => Ok((url, target)),
        _ => Err(unsupported::system_action(&url.namespace, &url.name).unwrap_or(WebError::NotFound.into())),
    }
}

async fn run(front: &Shared, request: &mut Request, url: WebUrl, target: Target) -> Answer {
    let (guard, user) = (front.state.guard.as_ref(), auth::user(&front.state, request, &url.namespace));
    let admitted = auth::check(&target.action, request.headers(), user.as_deref());
    // A browser sends no credentials with a preflight. A secured node lets one through, but without data in or out.
    let headers_only = guard.is_some() && admitted.is_err();
    if request.method() != Method::OPTIONS {
        admitted.inspect_err(|_| {
            if let Some(guard) = guard {
                AccessError::unauthenticated(request.headers()).count(&guard.refusals);
            }
        })?;
    }
    let is_private = auth::is_required(&target.action);
    let is_raw = target.action.has_flag(RAW_HTTP);
    let class =
        request.headers().get("content-type").and_then(MediaType::parse).as_ref().map_or(Class::Binary, Class::of);
    let in_base64 = class == Class::Binary || is_raw && class == Class::Json;
    let mut headers = request.headers().to_map();
    let limits = front.node.context.limits();
    let max_bytes =
        if class == Class::Json && !is_raw { limits.json_bytes() as u64 } else { limits.payload_max.bytes() };
    let (ticket, mut booking) = match may_be_refused_unread(front, request) {
        true => Box::pin(admit_unread(front, &url.namespace, &url.name, request.announced_bytes(), max_bytes)).await?,
        false => (None, Booking::Open(&front.state.rooms, &url.namespace)),
    };
    let body = match headers_only {
        true => Bytes::new(),
        false => read_body(max_bytes, request, &mut headers, in_base64, &mut booking).await?,
    };
    let proxies = &front.node.context.config().listen.trusted_proxies;
    caller::describe(&mut headers, request.peer.address, request.peer.has_tls, proxies);
    // The action's author must not learn the caller's key. Other credentials are the action's own business.
    if guard.is_some() && auth::has_api_key(request.headers()) {
        headers.remove("authorization");
    }
    let http = argument::Http {
        method: request.method(),
        headers: &headers,
        path: &url.rest,
        query: if headers_only { "" } else { request.query().as_str() },
        body,
        class,
        charset: content::charset(request.headers()),
        user: user.as_deref(),
    };
    let params = aside_if_large(http.body.len(), move || if is_raw { http.raw() } else { http.parsed() })?;
    let room = booking.into_room(params.len());
    if params.len() > MAX_PARAMETERS_BYTES {
        let (bytes, limit) = (params.len() as u64, MAX_PARAMETERS_BYTES as u64);
        return Err(WebError::TooLarge { bytes, limit, advice: GROWN }.into());
    }
    let call = Call {
        params,
        namespace: url.namespace,
        name: url.name,
        transaction_id: request.transaction().to_owned(),
        trace: request.trace(),
        subject: user.unwrap_or_else(|| GUEST.to_owned()),
    };
    let wait_ms = if target.action.limits.timeout <= MAX_WAIT_MS { WAIT_FOR_TIMEOUT_MS } else { MAX_WAIT_MS };
    let wait = Wait::For(Duration::from_millis(wait_ms));
    let (response, activation_id) = match front.node.invoker.run_call(target, call, wait, room, ticket).await? {
        Invoked::Ended(record) => {
            let translate = || response::of(&record.response, url.extension, request);
            (aside_if_large(record.response.result_bytes(), translate), record.activation_id.clone())
        }
        Invoked::Accepted { activation_id } => (Err(WebError::NotReady), activation_id),
    };
    let mut response = response.unwrap_or_else(|error| ApiError::from(error).response(request.transaction()));
    if headers_only {
        response.body = Content::Full(Bytes::new());
    }
    if is_private {
        let mut headers = std::mem::take(&mut response.headers).to_map();
        caches::make_private(&mut headers);
        response.headers.extend(&headers);
    }
    Ok(of_activation(response, &activation_id))
}

/// A body that the action gets in base64 stays compressed, as in OpenWhisk. For any other, `headers` are changed to
/// describe the unpacked body.
async fn read_body(
    max_bytes: u64,
    request: &mut Request,
    headers: &mut HeaderMap,
    in_base64: bool,
    booking: &mut Booking<'_>,
) -> Result<Bytes, ApiError> {
    let is_packed = !in_base64 && headers.remove(CONTENT_ENCODING).is_some();
    let intake = Intake { is_packed, ..Intake::new(argument::BODY, max_bytes, ADVICE) };
    let read = async {
        let body = request.read_bytes(&intake, booking).await?;
        if !is_packed {
            return Ok(body);
        }
        let body = content::unpack(body, request.headers(), intake, booking).await?;
        if let Some(length) = headers.get_mut(CONTENT_LENGTH) {
            *length = body.len().into();
        }
        Ok(body)
    };
    read.await.map_err(|error| match error {
        ApiError::TooLarge { bytes, limit, advice, .. } => WebError::TooLarge { bytes, limit, advice }.into(),
        other => other,
    })
}

/// Allows every site. A header that the action has set stays, since browsers refuse two of them.
fn add_cors(response: &mut Headers, request: &Headers) {
    let wanted = request.text("access-control-request-headers").unwrap_or(HEADERS);
    for (name, value) in [
        ("access-control-allow-origin", "*"),
        ("access-control-allow-methods", METHODS),
        ("access-control-allow-headers", wanted),
    ] {
        if response.get(name).is_none() {
            response.append(name, value);
        }
    }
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
            let mut headers = Headers::default();
            headers.append(POLICY, own);
            sandbox(&mut headers);
            assert_eq!(headers.get_all(POLICY).any(|policy| policy == SANDBOX.as_bytes()), is_added, "{own}");
        }
    }
}
