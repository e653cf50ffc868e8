//! The API's errors, their HTTP statuses and their common JSON format.
//!
//! Where OpenWhisk has a message for the same refusal, ours begins with it, since scripts look for it.

use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::cause::Lack;
use embermesh_core::quota::Limit;
use embermesh_http::Response;
use embermesh_store::bundles::NoRoom;
use embermesh_store::{CodeError, StoreError};
use embermesh_types::action::UnknownKind;
use embermesh_types::text::shortened;
use http::StatusCode;
use serde::Serialize;

use super::access::AccessError;
use super::content::CODINGS;
use super::request::{empty, json};
use super::unanswered;
use super::web::WebError;
use crate::actions::ActionError;
use crate::actions::registry::{ReferenceError, RegistryError};
use crate::activations::records::RecordsError;
use crate::code::bundles::BundleError;
use crate::events::EventError;
use crate::invoke::invocation::InvokeError;
use crate::operate::OperatorError;
use crate::security::trust::TrustError;

/// The `Retry-After` values for errors that carry no estimate of their own.
const RETRY_AFTER_DRAIN: Duration = Duration::from_secs(5);
const RETRY_AFTER_BUSY: Duration = Duration::from_secs(1);
/// Error messages may quote client input, so their length is capped.
const MAX_MESSAGE_CHARS: usize = 2_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("there is no `{path}` here: `GET /` names the API's paths")]
    UnknownPath { path: String },
    #[error("{method} does not apply to `{path}`: the header `Allow` lists the supported methods")]
    WrongMethod { method: String, path: String, allowed: String },
    #[error("the path can't be understood: {reason}")]
    BadPath { reason: String },
    #[error(
        "a page of `{origin}` sent this request, but an API without authentication accepts only pages of this host: call from a program, which sends no `Origin`"
    )]
    ForeignPage { origin: String },
    #[error(
        "the API was called as `{host}`, but an API without authentication accepts only names of this host: call it as 127.0.0.1 or localhost, or add the name to listen.names"
    )]
    ForeignHost { host: String },
    #[error("API gateway routes are not supported by Embermesh: invoke the action directly, or make it a web action")]
    NoGateway,
    #[error(transparent)]
    Event(EventError),
    #[error("The query parameter '{name}' was malformed:\n`{name}` is `{value}`: give {expected}")]
    BadQuery { name: &'static str, value: String, expected: String },
    #[error("query parameters `{0}` and `{1}` exclude each other: leave one out")]
    Excluding(&'static str, &'static str),
    #[error("The request content was malformed:\n{what} can't be understood: {why}")]
    BadJson { what: &'static str, why: String },
    #[error("{what} came as `{content_type}`: send a JSON object, as application/json")]
    NotJson { what: &'static str, content_type: String },
    #[error("{what} must be UTF-8, and byte {at} is not: send JSON in UTF-8")]
    NotUtf8 { what: &'static str, at: usize },
    #[error("exec.code is not base64 ({source}), as exec.binary says: encode it, or send text with exec.binary false")]
    NotBase64 { source: base64::DecodeError },
    #[error("{what} came encoded as `{coding}`: send no `Content-Encoding`, or one of {CODINGS}")]
    Encoded { what: &'static str, coding: String },
    #[error("{what} can't be unpacked as `{coding}` ({cause}): `Content-Encoding` has to name the compression")]
    BadCoding { what: &'static str, coding: String, cause: std::io::Error },
    #[error("{what} came in the unknown charset `{charset}`: send UTF-8")]
    UnknownCharset { what: &'static str, charset: String },
    #[error(
        "{what} is not valid {charset}: send UTF-8; a body may also name its charset in `Content-Type`, or be application/octet-stream"
    )]
    NotText { what: &'static str, charset: &'static str },
    #[error("the condition in `{header}` does not hold, so nothing was changed: {why}")]
    Precondition { header: &'static str, why: &'static str },
    #[error(transparent)]
    UnknownKind(#[from] UnknownKind),
    #[error("Request larger than allowed: {bytes} > {limit} bytes. ({what} has {}{bytes} bytes, and {limit} are allowed: {advice})", if *.more { "at least " } else { "" })]
    TooLarge { what: &'static str, bytes: u64, more: bool, limit: u64, advice: &'static str },
    #[error("{what} did not arrive: {received} bytes came, then nothing for {} ms; send it again", after.as_millis())]
    BodyLate { what: &'static str, received: u64, after: Duration },
    #[error("{what} broke off after {received} bytes: {cause}")]
    BodyBroken { what: &'static str, received: u64, cause: String },
    #[error("other actions with large code are being uploaded: try again in a moment")]
    UploadsBusy,
    #[error(
        "other calls with large bodies fill their {room_bytes} bytes of this node's memory: try again, use another node, or raise `protocol.queue_bytes`"
    )]
    NoRoom { room_bytes: u64 },
    #[error(
        "The requested resource does not exist. The activation `{id}` is not known here{}",
        unanswered_note(unanswered)
    )]
    NoActivation { id: String, unanswered: Vec<NodeId> },
    #[error(
        "The requested resource does not exist. The activation `{id}` has not ended: node {at} has accepted it, and writes its record when it ends"
    )]
    NotEnded { id: String, at: NodeId },
    #[error("`{id}` is no activation id: it has 32 digits of 0-9 and a-f")]
    BadActivationId { id: String },
    #[error("The requested resource '{namespace}/{name}' does not exist.")]
    NoPackage { namespace: String, name: String },
    #[error(
        "the code of `{namespace}/{name}` is at no node that can be reached, or still on its way: try again later, or create the action again"
    )]
    CodeUnavailable { namespace: String, name: String },
    #[error("not ready: {}", .0.join("; "))]
    NotReady(Vec<String>),
    #[error(
        "The requested resource does not exist. The activation `{id}` has no record in this namespace: it has not ended, or the id is wrong"
    )]
    NoRecord { id: String, unanswered: Vec<NodeId> },
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error(transparent)]
    Action(#[from] ActionError),
    #[error(transparent)]
    Web(#[from] WebError),
    #[error(transparent)]
    Operator(#[from] OperatorError),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error("the response can't be serialized: {0}")]
    Unwritable(serde_json::Error),
    #[error("this request's task ended without an outcome: see the node's log")]
    Vanished,
}

/// OpenWhisk's error body. If `error` or `code` is missing, `wsk` reports a connection failure.
#[derive(Debug, Serialize)]
struct Body<'a> {
    error: &'a str,
    code: &'a str,
    /// The offending value and what to try, where `error` is OpenWhisk's message alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    /// The namespace's limit that a change of an entity would exceed.
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<&'static str>,
    /// Why the node is not ready, for `/readyz` only.
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    not_ready: &'a [String],
    /// What a revision printed before its trial failed.
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    logs: &'a [String],
}

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        Self::Action(error.into())
    }
}

impl From<EventError> for ApiError {
    fn from(error: EventError) -> Self {
        match error {
            EventError::Action(error) => error.into(),
            EventError::Invoke(error) => error.into(),
            own => Self::Event(own),
        }
    }
}

impl ApiError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::UnknownPath { .. }
            | Self::NoActivation { .. }
            | Self::NoRecord { .. }
            | Self::NotEnded { .. }
            | Self::NoPackage { .. }
            | Self::Invoke(InvokeError::NotFound { .. } | InvokeError::Deleted { .. }) => StatusCode::NOT_FOUND,
            Self::NoGateway | Self::Event(EventError::NoTrigger) => StatusCode::NOT_FOUND,
            Self::Event(EventError::NotStopped(_)) => StatusCode::CONFLICT,
            Self::Event(EventError::Unconfirmed | EventError::Unanswered(_)) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Event(_) => StatusCode::BAD_REQUEST,
            Self::Access(error) => error.status(),
            Self::Web(error) => error.status(),
            Self::WrongMethod { .. } => StatusCode::METHOD_NOT_ALLOWED,
            Self::ForeignPage { .. } | Self::ForeignHost { .. } => StatusCode::FORBIDDEN,
            Self::BadPath { .. }
            | Self::BadQuery { .. }
            | Self::Excluding(..)
            | Self::Records(RecordsError::TooFar)
            | Self::Invoke(InvokeError::ProtectedParameter { .. } | InvokeError::Service { .. })
            | Self::BadJson { .. }
            | Self::NotUtf8 { .. }
            | Self::NotText { .. }
            | Self::BadCoding { .. }
            | Self::NotBase64 { .. }
            | Self::UnknownKind(_)
            | Self::BodyBroken { .. }
            | Self::BadActivationId { .. } => StatusCode::BAD_REQUEST,
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Encoded { .. } | Self::UnknownCharset { .. } | Self::NotJson { .. } => {
                StatusCode::UNSUPPORTED_MEDIA_TYPE
            }
            Self::Precondition { .. } => StatusCode::PRECONDITION_FAILED,
            Self::BodyLate { .. } => StatusCode::REQUEST_TIMEOUT,
            Self::Invoke(
                InvokeError::QueueFull { .. }
                | InvokeError::Throttled(_)
                | InvokeError::NoCapacity { lack: Lack::Limit { .. } | Lack::Concurrency { .. }, .. },
            ) => StatusCode::TOO_MANY_REQUESTS,
            Self::Invoke(
                InvokeError::NoCapacity { .. }
                | InvokeError::Draining
                | InvokeError::NotDurable { .. }
                | InvokeError::Unconfirmed { .. }
                | InvokeError::NotPromised { .. },
            )
            | Self::UploadsBusy
            | Self::NoRoom { .. }
            | Self::Records(RecordsError::Busy)
            | Self::CodeUnavailable { .. }
            | Self::NotReady(_) => StatusCode::SERVICE_UNAVAILABLE,
            // The client has disconnected and will not see this status.
            Self::Invoke(InvokeError::Cancelled) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Action(error) => action_status(error),
            Self::Operator(error) => operator_status(error),
            Self::Trust(error) => super::trust::status_of(error),
            Self::Store(_) | Self::Records(RecordsError::Store(_)) | Self::Unwritable(_) | Self::Vanished => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }

    pub(super) fn response(&self, transaction: &str) -> Response {
        let message = self.to_string();
        let message = shortened(&message, MAX_MESSAGE_CHARS);
        let not_ready: &[String] = if let Self::NotReady(reasons) = self { reasons } else { &[] };
        let detail = self.detail().map(|detail| shortened(&detail, MAX_MESSAGE_CHARS).into_owned());
        let logs: &[String] = if let Self::Action(ActionError::TrialFailed { logs, .. }) = self { logs } else { &[] };
        let limit = self.exceeded_limit().map(Limit::name);
        let body = Body { error: &message, code: transaction, detail, limit, not_ready, logs };
        let mut response = json(self.status(), &body).unwrap_or_else(|_| empty(self.status()));
        let headers = &mut response.headers;
        if let Some(after) = self.retry_after() {
            headers.append_number("retry-after", whole_seconds(after));
        }
        match self {
            Self::WrongMethod { allowed, .. } => headers.append("allow", allowed),
            Self::Encoded { .. } => headers.append("accept-encoding", CODINGS),
            Self::Web(WebError::Unauthorized { challenge }) => headers.append("www-authenticate", challenge),
            Self::NoActivation { unanswered, .. } | Self::NoRecord { unanswered, .. } => {
                unanswered::add_header(headers, unanswered);
            }
            _ => {}
        }
        // Close the connection, because the handler will not read the rest of the request body.
        response.close = matches!(
            self,
            Self::TooLarge { .. }
                | Self::BodyLate { .. }
                | Self::UploadsBusy
                | Self::NoRoom { .. }
                | Self::Web(WebError::TooLarge { .. })
                | Self::ForeignPage { .. }
                | Self::ForeignHost { .. }
        );
        match self {
            Self::Access(error) => error.complete(&mut response),
            Self::Invoke(InvokeError::Throttled(refusal)) => {
                response.close = refusal.throttle.limit == Limit::Connections
            }
            _ => {}
        }
        response
    }

    fn detail(&self) -> Option<String> {
        match self {
            Self::Action(ActionError::Registry(RegistryError::Reference(error))) => error.detail(),
            Self::Invoke(InvokeError::ProtectedParameter { key }) => {
                Some(format!("`{key}` can't be set by a caller: leave it out."))
            }
            Self::Access(error) => Some(error.detail()),
            Self::Web(error) => Some(error.detail()),
            _ => None,
        }
    }

    fn exceeded_limit(&self) -> Option<Limit> {
        let Self::Action(error) = self else { return None };
        match error {
            ActionError::Registry(RegistryError::OverLimit { limit, .. }) => Some(*limit),
            ActionError::Registry(RegistryError::InstancesOverConcurrency { .. }) => Some(Limit::ConcurrentInvocations),
            ActionError::Bundle(BundleError::Store(CodeError::NoRoom(NoRoom::Namespace { .. }))) => Some(Limit::Code),
            ActionError::Bundle(BundleError::TooLarge { is_of_namespace: true, .. }) => Some(Limit::Code),
            _ => None,
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Invoke(InvokeError::QueueFull { retry_after, .. } | InvokeError::NoCapacity { retry_after, .. }) => {
                Some(*retry_after)
            }
            Self::Invoke(InvokeError::Throttled(refusal)) => {
                Some(Duration::from_micros(refusal.throttle.retry_after_us))
            }
            Self::Invoke(InvokeError::Draining) => Some(RETRY_AFTER_DRAIN),
            Self::UploadsBusy
            | Self::NoRoom { .. }
            | Self::Records(RecordsError::Busy)
            | Self::Invoke(InvokeError::NotDurable { .. }) => Some(RETRY_AFTER_BUSY),
            _ => None,
        }
    }
}

pub(super) fn bad_request(why: impl Into<String>) -> ApiError {
    OperatorError::BadRequest(why.into()).into()
}

/// The end of the message for an unknown activation. It names any nodes that did not respond.
fn unanswered_note(unanswered: &[NodeId]) -> String {
    if unanswered.is_empty() {
        return ", nor at any other node: check the id and the namespace; records are kept for some days".to_owned();
    }
    format!(", and may be at a node that did not answer: {}; ask again later", unanswered::names(unanswered))
}

fn action_status(error: &ActionError) -> StatusCode {
    match error {
        ActionError::Registry(error) => registry_status(error),
        ActionError::Code(CodeError::TooLarge { .. }) => StatusCode::PAYLOAD_TOO_LARGE,
        ActionError::Bundle(error) => super::bundles::status_of(error),
        ActionError::Code(_) => StatusCode::INTERNAL_SERVER_ERROR,
        ActionError::Unsupported(_) | ActionError::BadCode(_) | ActionError::FitsNoNode(_) => StatusCode::BAD_REQUEST,
        ActionError::TrialFailed { .. } => StatusCode::UNPROCESSABLE_ENTITY,
        ActionError::Releasing | ActionError::NoSnapshot(_) | ActionError::DropsData(_) => StatusCode::CONFLICT,
        ActionError::Unpublished { cause, .. } => action_status(cause),
        ActionError::NotTried(_) | ActionError::GoingDown => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn registry_status(error: &RegistryError) -> StatusCode {
    match error {
        RegistryError::Conflict { .. }
        | RegistryError::Overtaken { .. }
        | RegistryError::HostTaken { .. }
        | RegistryError::PortTaken { .. }
        | RegistryError::SecretInUse { .. }
        | RegistryError::RevisionsExhausted { .. } => StatusCode::CONFLICT,
        RegistryError::NotFound { .. } | RegistryError::NoRevision { .. } => StatusCode::NOT_FOUND,
        RegistryError::Reference(
            ReferenceError::OtherCollection(_)
            | ReferenceError::PackageNotEmpty(_)
            | ReferenceError::BindsAction(_)
            | ReferenceError::PackageToBinding,
        ) => StatusCode::CONFLICT,
        RegistryError::Reference(ReferenceError::NotShared(_) | ReferenceError::BuiltIn(_))
        | RegistryError::PortNotGranted { .. }
        | RegistryError::HostNotGranted { .. } => StatusCode::FORBIDDEN,
        RegistryError::Reference(_)
        | RegistryError::BadName { .. }
        | RegistryError::BadVersion { .. }
        | RegistryError::BadInitParameter { .. }
        | RegistryError::UnsupportedAnnotation { .. }
        | RegistryError::OutOfRange { .. }
        | RegistryError::UnsupportedLimit { .. }
        | RegistryError::BadLimit { .. }
        | RegistryError::OverLimit { .. }
        | RegistryError::InstancesOverConcurrency { .. }
        | RegistryError::NotConcurrent { .. }
        | RegistryError::KindMissing
        | RegistryError::BadService(_)
        | RegistryError::SecretMissing { .. }
        | RegistryError::BadSecretName
        | RegistryError::CodeMissing { .. }
        | RegistryError::ImageAndKind { .. }
        | RegistryError::BundleAndKind { .. }
        | RegistryError::BadImage { .. }
        | RegistryError::BadImageId { .. }
        | RegistryError::BadCodeHash { .. }
        | RegistryError::UnknownBuiltin { .. }
        | RegistryError::MainTooLong { .. }
        | RegistryError::BadAnnotation { .. } => StatusCode::BAD_REQUEST,
        RegistryError::CodeTooLarge { .. } | RegistryError::MetadataTooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        RegistryError::Full { .. } => StatusCode::INSUFFICIENT_STORAGE,
        RegistryError::Store(_) | RegistryError::Unsigned { .. } => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn operator_status(error: &OperatorError) -> StatusCode {
    match error {
        OperatorError::BadRequest(_) => StatusCode::BAD_REQUEST,
        OperatorError::NotFound(_) => StatusCode::NOT_FOUND,
        OperatorError::Conflict(_) => StatusCode::CONFLICT,
        OperatorError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        OperatorError::Forbidden(_) => StatusCode::FORBIDDEN,
    }
}

/// Rounded up: an earlier retry would be refused again.
fn whole_seconds(after: Duration) -> u64 {
    (after.as_secs() + u64::from(after.subsec_nanos() > 0)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_beyond_a_limit_is_refused_with_that_limit() {
        let over = RegistryError::OverLimit { namespace: "shop".to_owned(), limit: Limit::Code, most: 1, asked: 2 };
        assert_eq!(ApiError::from(over).exceeded_limit(), Some(Limit::Code));
    }
}
