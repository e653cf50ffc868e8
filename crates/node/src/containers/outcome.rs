//! Maps a container's response to an OpenWhisk activation status and result.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::{EngineError, Reply};
use embermesh_store::ActivationStatus;
use embermesh_types::action::Limits;
use embermesh_types::json::{self, Json};
use embermesh_types::text::shortened;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;

/// Our runtimes respond with this status instead of a result that is far over the limit.
const RESULT_TOO_LARGE: u16 = 507;

/// How a run ended.
#[derive(Debug, Clone)]
pub(crate) struct Outcome {
    pub(crate) status: ActivationStatus,
    /// The result; for a failure an object with `error`.
    pub(crate) result: Option<Box<RawValue>>,
    pub(crate) took: Duration,
    /// The number of log lines of the run, if the runtime counts them.
    pub(crate) log_lines: Option<u32>,
    pub(crate) timed_out: bool,
    /// The latest sample of what the container holds, if it answered.
    pub(crate) memory_used_mb: Option<u32>,
    /// What a container printed before its start failed.
    pub(crate) start_logs: Vec<String>,
}

impl Outcome {
    pub(crate) fn failed(status: ActivationStatus, error: &str) -> Self {
        let text = serde_json::json!({ "error": error }).to_string();
        Self {
            status,
            result: RawValue::from_string(text).ok(),
            took: Duration::ZERO,
            log_lines: None,
            timed_out: false,
            memory_used_mb: None,
            start_logs: Vec::new(),
        }
    }

    /// From the container's answer to `/run`.
    pub(crate) fn of_reply(reply: Reply, memory_mb: u64, limit_bytes: usize, took: Duration) -> Self {
        let log_lines = reply.log_lines;
        let judged = match reply.status {
            RESULT_TOO_LARGE => Self::too_large(limit_bytes),
            _ if reply.body.len() > limit_bytes => Self::too_large(limit_bytes),
            200 => Self::of_result(&reply.body),
            status => Self::of_failure(status, &reply.body, memory_mb),
        };
        Self { took, log_lines, ..judged }
    }

    /// From an engine call that brought no answer.
    pub(crate) fn of_error(error: &EngineError, limits: &Limits, limit_bytes: usize, took: Duration) -> Self {
        let failed = match error {
            EngineError::Timeout(_) => {
                let text = format!(
                    "The action exceeded its time limits of {} milliseconds: raise them with --timeout if it needs longer.",
                    limits.timeout
                );
                Self { timed_out: true, ..Self::failed(ActivationStatus::DeveloperError, &text) }
            }
            EngineError::TooLarge { .. } => Self::too_large(limit_bytes),
            other => Self::failed(
                ActivationStatus::DeveloperError,
                &with_memory_advice(
                    format!("The action did not produce a valid response and exited unexpectedly: {other}"),
                    limits.memory,
                ),
            ),
        };
        Self { took, ..failed }
    }

    /// From the wire.
    pub(crate) fn of_parts(status: u32, body: &Bytes, took: Duration, log_lines: Option<u32>) -> Self {
        let status = match status {
            0 => ActivationStatus::Success,
            1 => ActivationStatus::ApplicationError,
            2 => ActivationStatus::DeveloperError,
            _ => ActivationStatus::InternalError,
        };
        Self {
            status,
            result: raw(body).ok(),
            took,
            log_lines,
            timed_out: false,
            memory_used_mb: None,
            start_logs: Vec::new(),
        }
    }

    fn too_large(limit_bytes: usize) -> Self {
        let text = format!(
            "The action produced a response that exceeded the allowed length of {limit_bytes} bytes; it was truncated. Large data is returned by reference."
        );
        Self::failed(ActivationStatus::ApplicationError, &text)
    }

    fn of_result(body: &Bytes) -> Self {
        let is_collection = matches!(body.trim_ascii_start().first(), Some(b'[' | b'{'));
        match if is_collection { raw(body).map_err(Some) } else { Err(None) } {
            Ok(result) => Self {
                status: if has_error(result.get()) {
                    ActivationStatus::ApplicationError
                } else {
                    ActivationStatus::Success
                },
                result: Some(result),
                took: Duration::ZERO,
                log_lines: None,
                timed_out: false,
                memory_used_mb: None,
                start_logs: Vec::new(),
            },
            Err(why) => {
                let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
                let text = format!("The action did not produce a JSON object or array but: {}{why}", excerpt(body));
                Self::failed(ActivationStatus::DeveloperError, &text)
            }
        }
    }

    fn of_failure(status: u16, body: &Bytes, memory_mb: u64) -> Self {
        #[derive(Deserialize)]
        struct ErrorBody {
            error: Json,
        }
        let reported = serde_json::from_slice::<ErrorBody>(body).ok();
        let reported = reported.map(|reported| reported.error.to_text());
        let text = reported.unwrap_or_else(|| format!("The action's runtime answered {status}: {}", excerpt(body)));
        Self::failed(ActivationStatus::DeveloperError, &with_memory_advice(text, memory_mb))
    }

    /// The line count for the wire, where `u32::MAX` means unknown.
    pub(crate) fn log_lines_message(&self) -> u32 {
        self.log_lines.unwrap_or(u32::MAX)
    }

    pub(crate) fn body(&self) -> Bytes {
        self.result.as_ref().map_or_else(Bytes::new, |r| Bytes::copy_from_slice(r.get().as_bytes()))
    }
}

/// The error message of a failed `/init`.
pub(crate) fn init_error(reply: &Reply, memory_mb: u64) -> String {
    let failed = Outcome::of_failure(reply.status, &reply.body, memory_mb);
    let text = failed.result.and_then(|r| serde_json::from_str::<serde_json::Value>(r.get()).ok());
    let reported = text.and_then(|v| v.get("error").and_then(|e| e.as_str().map(str::to_owned)));
    format!("Initialization has failed: {}", reported.unwrap_or_default())
}

/// Adds advice to a runtime's or engine's error that may be for want of memory. A process aborts when allocation fails,
/// and seldom reports why.
pub(crate) fn with_memory_advice(error: String, memory_mb: u64) -> String {
    match ["out of memory", "killed by SIG", "MemoryError", "allocation failed"].iter().any(|sign| error.contains(sign))
    {
        true => format!("{error}; its memory limit is {memory_mb} MB: raise it with --memory if it needs more"),
        false => error,
    }
}

/// Whether a result has the member `error`. Even `null` counts, as in OpenWhisk.
fn has_error(result: &str) -> bool {
    let mut found = false;
    // Most results can't hold that name, plain or escaped, and need no second parse.
    static NAME: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"error\""));
    static ESCAPE: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\\u"));
    if NAME.find(result.as_bytes()).is_some() || ESCAPE.find(result.as_bytes()).is_some() {
        json::each_name(result.as_bytes(), |name| found |= name == b"error").ok();
    }
    found
}

fn raw(body: &Bytes) -> Result<Box<RawValue>, serde_json::Error> {
    serde_json::from_slice(body)
}

fn excerpt(body: &Bytes) -> String {
    const MOST: usize = 2_000;
    let text = String::from_utf8_lossy(body);
    if text.trim().is_empty() { "nothing".to_owned() } else { format!("`{}`", shortened(text.trim(), MOST)) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn judge(status: u16, body: &str) -> Outcome {
        let reply = Reply { status, body: Bytes::copy_from_slice(body.as_bytes()), log_lines: None };
        Outcome::of_reply(reply, 192, 100, Duration::ZERO)
    }

    #[test]
    fn answers_get_the_status_of_the_contract() {
        assert_eq!(judge(200, r#"{"a": 1}"#).status, ActivationStatus::Success);
        assert_eq!(judge(200, r#" [1, 2] "#).status, ActivationStatus::Success);
        assert_eq!(judge(200, r#"{"a": 1, "error": "no"}"#).status, ActivationStatus::ApplicationError);
        assert_eq!(judge(200, r#"{"a": 1, "error": null}"#).status, ActivationStatus::ApplicationError);
        assert_eq!(judge(200, "rubbish").status, ActivationStatus::DeveloperError);
        assert_eq!(judge(200, r#"{"a": "#).status, ActivationStatus::DeveloperError);
        assert_eq!(judge(200, "3").status, ActivationStatus::DeveloperError);
        assert_eq!(judge(502, r#"{"error": "boom"}"#).status, ActivationStatus::DeveloperError);
    }

    #[test]
    fn a_result_passes_as_it_came_whatever_text_or_depth_is_in_it() {
        let deep = format!(r#"{{"a": {}{}}}"#, "[".repeat(40), "]".repeat(40));
        for result in [r#"{"a": "\ud83d", "\ud83d": 1.0, "n": 116823409876543210987}"#, &deep] {
            let outcome = judge(200, result);
            assert_eq!((outcome.status, outcome.result.unwrap().get()), (ActivationStatus::Success, result));
        }
        assert_eq!(judge(200, r#"{"\u0065rror": "\ud83d"}"#).status, ActivationStatus::ApplicationError);
        let reported = judge(502, r#"{"error": "half \ud83d"}"#).result.unwrap();
        assert!(reported.get().starts_with(r#"{"error":"half "#), "{reported}");
    }

    #[test]
    fn what_is_no_json_is_told_with_its_place() {
        let reported = judge(200, r#"{"a": NaN}"#).result.unwrap();
        assert!(reported.get().contains("line 1 column 7"), "{reported}");
    }

    #[test]
    fn an_answer_over_the_limit_is_an_application_error_that_says_so() {
        let outcome = judge(200, &format!(r#"{{"a": "{}"}}"#, "x".repeat(200)));
        assert_eq!(outcome.status, ActivationStatus::ApplicationError);
        assert!(outcome.result.is_some_and(|r| r.get().contains("truncated")));
    }

    #[test]
    fn an_end_that_may_be_for_want_of_memory_names_the_limit_and_how_to_raise_it() {
        let limits = Limits { memory: 192, ..Limits::default() };
        let reported = |how: &str| {
            let outcome = Outcome::of_error(&EngineError::Died(how.to_owned()), &limits, 100, Duration::ZERO);
            outcome.result.map(|r| r.get().to_owned()).unwrap_or_default()
        };
        for how in ["killed by SIGABRT; it said: memory allocation failed", "out of memory: 200 MB over the limit"] {
            assert!(reported(how).contains("192 MB") && reported(how).contains("--memory"), "{}", reported(how));
        }
        assert!(!reported("exit status 7").contains("--memory"));
        for error in ["MemoryError with 9 MB resident", "the action's process ended: killed by SIGKILL"] {
            let body = format!(r#"{{"error": "{error}"}}"#);
            assert!(judge(502, &body).result.unwrap().get().contains("limit is 192 MB: raise it with --memory"));
            assert_eq!(judge(200, &body).result.unwrap().get(), body, "the action's own result stays as it is");
        }
    }

    #[test]
    fn a_failure_tells_what_the_runtime_told() {
        let outcome = judge(502, r#"{"error": "boom"}"#);
        assert_eq!(outcome.result.map(|r| r.get().to_owned()), Some(r#"{"error":"boom"}"#.to_owned()));
    }
}
