//! Errors of requests to a node, with their hints and exit codes.

use std::error::Error;
use std::io;
use std::time::Duration;

use hyper::StatusCode;
use hyper_util::client::legacy;
use rustls::CertificateError::NotValidForNameContext;
use serde::Deserialize;

use crate::commands::Exit;
use crate::commands::output::human_duration;

/// An error message shows at most this much of a non-JSON body.
const EXCERPT_CHARS: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ClientError {
    /// The TLS handshake failed, so nothing was sent.
    #[error("no TLS connection to {base}: {cause}")]
    Tls {
        base: String,
        cause: String,
        is_untrusted: bool,
        /// The certificate lacks the name that was called.
        lacks_name: bool,
    },
    /// No connection: nothing was sent.
    #[error("no connection to {base}: {cause}")]
    Connect { base: String, cause: String, refused: bool },
    /// The request timed out. It may still have taken effect.
    #[error("no answer from {base} within {}", human_duration(*after))]
    Deadline { base: String, after: Duration },
    /// The connection broke before the response was complete. The request may still have taken effect.
    #[error("{base} broke the connection off: {cause}")]
    Broken { base: String, cause: String },
    /// The node responded with an error status.
    #[error("{error} ({})", status.as_u16())]
    Api { status: StatusCode, error: String, code: Option<String>, retry_after: Option<Duration> },
    /// The response does not have the API's format.
    #[error("{}", malformed(base, detail))]
    Malformed { base: String, detail: String },
    #[error("the answer of {base} is larger than {} MB", *limit_bytes >> 20)]
    TooLarge { base: String, limit_bytes: usize },
    /// The request could not be built.
    #[error("{0}")]
    NotSent(String),
}

impl ClientError {
    /// Builds the error for a response with a status of 400 or more.
    pub(crate) fn from_answer(status: StatusCode, retry_after: Option<Duration>, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Body {
            error: String,
            code: Option<serde_json::Value>,
            detail: Option<String>,
        }
        let (error, code) = match serde_json::from_slice::<Body>(body) {
            // In older OpenWhisk versions, `code` was a number.
            Ok(Body { error, code, detail }) => (
                detail.map(|detail| format!("{error} {detail}")).unwrap_or(error),
                code.map(|c| c.as_str().map_or_else(|| c.to_string(), str::to_owned)),
            ),
            Err(_) => (excerpt(body), None),
        };
        let error = if error.is_empty() { status.to_string() } else { error };
        Self::Api { status, error, code, retry_after }
    }

    pub(super) fn from_call(base: &str, error: &legacy::Error) -> Self {
        let base = base.to_owned();
        let chain = chain(error);
        if error.is_connect() {
            if let Some(tls) = chain.iter().find_map(|e| tls_error(*e)) {
                let (cause, is_untrusted) = match tls {
                    rustls::Error::General(pin_mismatch) => (pin_mismatch.clone(), true),
                    other => (other.to_string(), matches!(other, rustls::Error::InvalidCertificate(_))),
                };
                let lacks_name = matches!(tls, rustls::Error::InvalidCertificate(NotValidForNameContext { .. }));
                return Self::Tls { base, cause, is_untrusted, lacks_name };
            }
            let refused = chain.iter().any(|e| io_kind(*e) == Some(io::ErrorKind::ConnectionRefused));
            return Self::Connect { base, cause: deepest(&chain), refused };
        }
        match chain.iter().find_map(|e| e.downcast_ref::<hyper::Error>()) {
            Some(e) if e.is_parse() => Self::Malformed { base, detail: format!("not HTTP: {}", deepest(&chain)) },
            _ => Self::Broken { base, cause: deepest(&chain) },
        }
    }

    pub(super) fn from_body(base: &str, error: &(dyn Error + 'static), limit_bytes: usize) -> Self {
        let base = base.to_owned();
        let chain = chain(error);
        if chain.iter().any(|e| e.is::<http_body_util::LengthLimitError>()) {
            return Self::TooLarge { base, limit_bytes };
        }
        Self::Broken { base, cause: deepest(&chain) }
    }

    pub(crate) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Api { status, .. } => Some(*status),
            _ => None,
        }
    }

    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Tls { is_untrusted: true, .. } => Exit::NotAuthorised,
            Self::Tls { .. } | Self::Connect { .. } | Self::Deadline { .. } | Self::Broken { .. } => Exit::Unavailable,
            Self::Api { status, .. } => match status.as_u16() {
                404 => Exit::NotFound,
                409 => Exit::Conflict,
                401 | 403 => Exit::NotAuthorised,
                408 | 429 | 503 | 504 => Exit::Unavailable,
                _ => Exit::Failure,
            },
            Self::Malformed { .. } | Self::TooLarge { .. } | Self::NotSent(_) => Exit::Failure,
        }
    }

    /// What to try next, where that follows from the error alone.
    pub(crate) fn hint(&self) -> Option<String> {
        match self {
            Self::Connect { base, .. } => Some(format!(
                "is an agent running at {base}? start one with `embermesh agent`, or set --api / EMBERMESH_API; \
                 a node that root started is found only with sudo"
            )),
            Self::Tls { lacks_name: true, .. } => Some(
                "call a name that the certificate has, or add this one: to listen.names for the node's own certificate, \
                 as a subjectAltName for that of listen.tls_cert"
                    .to_owned(),
            ),
            Self::Tls { is_untrusted: true, .. } => Some(
                "set --ca / EMBERMESH_CA to the pin that `embermesh trust status` shows on a member's host, \
                 or to a PEM file with the server's certificate or its CA"
                    .to_owned(),
            ),
            Self::Tls { .. } => Some("an open mesh serves no TLS: write its address with http://".to_owned()),
            Self::Api { status: StatusCode::UNAUTHORIZED, .. } => Some(
                "set --auth / EMBERMESH_AUTH, and --ca / EMBERMESH_CA, since keys are sent only over TLS; \
                 on a node's own host, the agent's user needs neither"
                    .to_owned(),
            ),
            Self::Deadline { .. } => {
                Some("the request may have taken effect; --request-timeout waits longer".to_owned())
            }
            Self::Broken { base, .. } => Some(format!(
                "the request may have taken effect; does the agent at {base} still run, and is that its API's port?"
            )),
            Self::Api { retry_after: Some(after), .. } => Some(format!("try again in {}", human_duration(*after))),
            Self::Api { status, .. } if matches!(status.as_u16(), 429 | 503) => {
                Some("try again later; `embermesh status` tells what the node is busy with".to_owned())
            }
            Self::Malformed { base, .. } if !base.is_empty() => {
                Some(format!("is {base} the API of an Embermesh node, and not its mesh port?"))
            }
            _ => None,
        }
    }

    /// The transaction id. The node logs it only for responses with status 500 or 507.
    pub(crate) fn code(&self) -> Option<&str> {
        match self {
            Self::Api { code, .. } => code.as_deref(),
            _ => None,
        }
    }
}

fn malformed(base: &str, detail: &str) -> String {
    match base {
        "" => format!("the node's answer is {detail}"),
        base => format!("the answer of {base} is malformed: {detail}"),
    }
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> Vec<&'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |e| (*e).source()).collect()
}

/// The root cause. The outer errors only say `client error (Connect)` or similar.
fn deepest(chain: &[&(dyn Error + 'static)]) -> String {
    chain.last().map_or_else(String::new, ToString::to_string)
}

/// `source` skips the error that an `io::Error` wraps.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    error.downcast_ref().or_else(|| tls_error(error.downcast_ref::<io::Error>()?.get_ref()?))
}

fn io_kind(error: &(dyn Error + 'static)) -> Option<io::ErrorKind> {
    error.downcast_ref::<io::Error>().map(io::Error::kind)
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let mut short: String = text.trim().chars().filter(|c| !c.is_control()).take(EXCERPT_CHARS).collect();
    if text.trim().chars().count() > EXCERPT_CHARS {
        short.push('…');
    }
    short
}
