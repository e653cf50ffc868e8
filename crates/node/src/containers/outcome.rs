//! Maps a container's response to an OpenWhisk activation status and result.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use embermesh_engine::{EngineError, Reply};
use embermesh_proto::v1::ContainerStart;
use embermesh_store::ActivationStatus;
use embermesh_types::action::Limits;
use embermesh_types::json::{self, Json};
use embermesh_types::text::shortened;
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::config::LimitsSection;

use super::growth::stall_note;

/// Our runtimes respond with this status instead of a result that is far over the limit.
const RESULT_TOO_LARGE: u16 = 507;
const PARAMETERS_TOO_LARGE: u16 = 413;
/// OpenWhisk's words, which its clients look for.
const EXCEEDED: &str = "The action produced a response that exceeded the allowed length of ";

/// The size of the largest result of a run, and what sets it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResultLimit {
    bytes: usize,
    set_by: &'static str,
}

impl ResultLimit {
    pub(crate) fn own(limits: &LimitsSection) -> Self {
        Self { bytes: limits.json_bytes(), set_by: "`limits.payload_max`, with room for base64" }
    }

    /// The limit for a peer that takes results of `bytes`. A peer that says 0 has named no limit.
    pub(crate) fn for_peer(self, bytes: u32) -> Self {
        let peers = Self { bytes: bytes as usize, set_by: "`limits.payload_max` of the node that took the call" };
        if (1..self.bytes).contains(&peers.bytes) { peers } else { self }
    }

    /// The lower limit that a runtime names in its refusal, or this one.
    fn or_runtimes(self, refusal: &[u8]) -> Self {
        let named = || str::from_utf8(refusal).ok()?.split_once("more than the ")?.1.split(' ').next()?.parse().ok();
        let set_by =
            "`MAX_RESULT_BYTES` of an older `embermesh-action`, or `limits.payload_max` at the container's start";
        named().filter(|bytes| *bytes < self.bytes).map_or(self, |bytes| Self { bytes, set_by })
    }
}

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
    /// Its container was asleep before it.
    pub(crate) has_woken: bool,
    /// Its node went while it ran, so its true outcome is unknown.
    pub(crate) is_interrupted: bool,
    /// What a container printed before its start failed.
    pub(crate) start_logs: Vec<String>,
    /// Only for a traced call.
    pub(crate) start: Option<Box<ContainerStart>>,
}

impl Outcome {
    fn new(status: ActivationStatus, result: Option<Box<RawValue>>) -> Self {
        Self {
            status,
            result,
            took: Duration::ZERO,
            log_lines: None,
            timed_out: false,
            memory_used_mb: None,
            has_woken: false,
            is_interrupted: false,
            start_logs: Vec::new(),
            start: None,
        }
    }

    pub(crate) fn failed(status: ActivationStatus, error: &str) -> Self {
        Self::new(status, RawValue::from_string(serde_json::json!({ "error": error }).to_string()).ok())
    }

    pub(crate) fn interrupted(why: &str) -> Self {
        Self { is_interrupted: true, ..Self::failed(ActivationStatus::InternalError, why) }
    }

    /// From the container's answer to `/run`.
    pub(crate) fn of_reply(reply: Reply, memory_mb: u64, limit: ResultLimit, took: Duration) -> Self {
        let log_lines = reply.log_lines;
        let judged = match reply.status {
            RESULT_TOO_LARGE => Self::too_large(limit.or_runtimes(&reply.body)),
            PARAMETERS_TOO_LARGE => {
                let text = format!(
                    "The parameters are over the limit of the action's own runtime, which answered {}. That is \
                     `MAX_RUN_BODY_BYTES` in an older `embermesh-action`: build the action or its image again.",
                    excerpt(&reply.body)
                );
                Self::failed(ActivationStatus::DeveloperError, &text)
            }
            _ if reply.body.len() > limit.bytes => Self::too_large(limit),
            200 => Self::of_result(&reply.body),
            status => Self::of_failure(status, &reply.body, memory_mb),
        };
        Self { took, log_lines, ..judged }
    }

    /// From an engine call that brought no answer.
    pub(crate) fn of_error(
        error: &EngineError,
        limits: &Limits,
        limit: ResultLimit,
        took: Duration,
        stalled: Duration,
    ) -> Self {
        let failed = match error {
            EngineError::Timeout(_) => {
                let text = format!(
                    "The action exceeded its time limits of {} milliseconds{}: raise them with --timeout if it needs longer.",
                    limits.timeout,
                    stall_note(stalled)
                );
                Self { timed_out: true, ..Self::failed(ActivationStatus::DeveloperError, &text) }
            }
            EngineError::TooLarge { .. } => Self::too_large(limit),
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
        Self { took, log_lines, ..Self::new(status, raw(body).ok()) }
    }

    fn too_large(ResultLimit { bytes, set_by }: ResultLimit) -> Self {
        let text =
            format!("{EXCEEDED}{bytes} bytes; it was truncated. The limit is {set_by}: raise it, or return less.");
        Self::failed(ActivationStatus::ApplicationError, &text)
    }

    pub(crate) fn of_result(body: &Bytes) -> Self {
        let is_collection = matches!(body.trim_ascii_start().first(), Some(b'[' | b'{'));
        match if is_collection { raw(body).map_err(Some) } else { Err(None) } {
            Ok(result) if has_error(result.get()) => Self::new(ActivationStatus::ApplicationError, Some(result)),
            Ok(result) => Self::new(ActivationStatus::Success, Some(result)),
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

    pub(crate) fn take_body(&mut self) -> Bytes {
        self.result.take().map_or_else(Bytes::new, |result| String::from(Box::<str>::from(result)).into())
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

    const LIMIT: ResultLimit = ResultLimit { bytes: 100, set_by: "`limits.payload_max`" };

    fn judge(status: u16, body: &str) -> Outcome {
        let reply = Reply { status, body: Bytes::copy_from_slice(body.as_bytes()), log_lines: None };
        Outcome::of_reply(reply, 192, LIMIT, Duration::ZERO)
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
    fn the_lower_limit_of_a_runtime_or_a_caller_is_named_instead_of_this_nodes() {
        for (outcome, words) in [
            (judge(507, r#"{"error": "it has 101 bytes, more than the 100 that"}"#), ["100 bytes", "payload_max`:"]),
            (judge(507, r#"{"error": "it has 61 bytes, more than the 60 that"}"#), ["60 bytes", "MAX_RESULT_BYTES"]),
            (judge(413, r#"{"error": "the body is larger than 50 bytes"}"#), ["50 bytes", "MAX_RUN_BODY_BYTES"]),
            (Outcome::too_large(LIMIT.for_peer(0)), ["100 bytes", "payload_max`:"]),
            (Outcome::too_large(LIMIT.for_peer(99)), ["99 bytes", "of the node that took"]),
            (Outcome::too_large(LIMIT.for_peer(101)), ["100 bytes", "payload_max`:"]),
        ] {
            let error = outcome.result.unwrap();
            assert!(words.iter().all(|word| error.get().contains(word)), "{error}");
        }
    }

    #[test]
    fn an_end_that_may_be_for_want_of_memory_names_the_limit_and_how_to_raise_it() {
        let limits = Limits { memory: 192, ..Limits::default() };
        let reported = |how: &str| {
            let outcome =
                Outcome::of_error(&EngineError::Died(how.to_owned()), &limits, LIMIT, Duration::ZERO, Duration::ZERO);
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
