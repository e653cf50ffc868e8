//! Names, sizes and message shapes of the action contract. Sits below the SDK and the proxy; holds no state.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fmt};

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// Largest body of `/init`: 48 MB of code in base64 are 64 MB, plus the init parameters of action and package.
pub const MAX_INIT_BODY_BYTES: usize = 68 * 1024 * 1024;
/// Largest body of `/run`: 64 MB of the call's parameters, and 1 MB each of those of package, binding and action.
pub const MAX_RUN_BODY_BYTES: usize = 68 * 1024 * 1024;
/// The most bytes that an archive may unpack to.
pub const MAX_UNPACKED_BYTES: u64 = 512 * 1024 * 1024;
/// The most files, folders and links in an archive.
pub const MAX_ARCHIVE_ENTRIES: usize = 100_000;
/// Largest result that is passed on if [`RESULT_VARIABLE`] is unset, as it is under older agents.
pub const MAX_RESULT_BYTES: usize = 4 * 1024 * 1024;
/// The status of a run whose result is too large. The agent treats it like a result over its own limit.
pub const RESULT_TOO_LARGE: u16 = 507;
/// Longest log line, in bytes; a longer one continues in the next.
pub const MAX_LINE_BYTES: usize = 64 * 1024;

/// Header of `/run` answers: lines attributed to that activation, end marks not counted.
pub const LOG_LINES_HEADER: &str = "x-embermesh-log-lines";
/// Header of `/run` responses that refuse the run. The action's code was not called, so a retry elsewhere is safe.
pub const NOT_BEGUN_HEADER: &str = "x-embermesh-not-begun";
/// Header of the `/init` answer of a native action: the Unix socket to use from then on.
pub const SOCKET_HEADER: &str = "x-embermesh-socket";
/// Request header with the epoch of an agent whose containers outlive it. After an adoption, a container refuses older
/// epochs.
pub const EPOCH_HEADER: &str = "x-embermesh-epoch";
/// The line on stdout and stderr after which an activation writes nothing more.
pub const END_MARK: &str = "XXX_THE_END_OF_A_WHISK_ACTIVATION_XXX";
/// The placeholder id for a log line whose activation is unknown.
pub const ANYBODY: &str = "ffffffffffffffffffffffffffffffff";

/// The Unix socket that an SDK action serves on; TCP when unset.
pub const SOCKET_VARIABLE: &str = "EMBERMESH_ACTION_SOCKET";
/// The TCP port that an SDK action serves on; 8080 when unset.
pub const PORT_VARIABLE: &str = "EMBERMESH_ACTION_PORT";
/// The most runs at once of an SDK action whose environment allows concurrency; no limit when unset.
pub const CONCURRENCY_VARIABLE: &str = "EMBERMESH_ACTION_CONCURRENCY";
/// `1` makes an SDK action exit when its stdin closes, which is how it detects the agent's death.
pub const WATCH_STDIN_VARIABLE: &str = "EMBERMESH_ACTION_WATCH_STDIN";
/// The container's id. Set by agents; makes log lines carry the activation id.
pub const CONTAINER_VARIABLE: &str = "__EMBERMESH_CONTAINER";
/// The container's memory limit.
pub const MEMORY_VARIABLE: &str = "__EMBERMESH_MEMORY_MB";
/// The size of the largest result that the agent takes. Beyond it a run is answered [`RESULT_TOO_LARGE`].
pub const RESULT_VARIABLE: &str = "__EMBERMESH_MAX_RESULT_BYTES";
/// The id of the node that owns the container.
pub const NODE_VARIABLE: &str = "__EMBERMESH_NODE";
/// The Unix socket on which the agent serves its API to a container that has no network.
pub const API_SOCKET_VARIABLE: &str = "__EMBERMESH_API_SOCKET";
/// `true` allows more than one run at a time.
pub const ALLOW_CONCURRENT_VARIABLE: &str = "__OW_ALLOW_CONCURRENT";

/// The size of the largest result that this process passes on.
pub(crate) fn max_result_bytes() -> usize {
    static BYTES: LazyLock<Option<usize>> = LazyLock::new(|| env::var(RESULT_VARIABLE).ok()?.parse().ok());
    BYTES.unwrap_or(MAX_RESULT_BYTES)
}

/// Whether `id` can stand in a log line's prefix: 32 lower-case hex digits.
pub fn is_activation_id(id: &str) -> bool {
    id.len() == 32 && id.bytes().fold(true, |all, b| all & (b.is_ascii_digit() | (b'a'..=b'f').contains(&b)))
}

/// `value` of an `/init` request. Borrows from the body: the code may be tens of megabytes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct InitRequest<'a> {
    #[serde(borrow)]
    pub(crate) name: Text<'a>,
    #[serde(borrow)]
    pub(crate) main: Text<'a>,
    #[serde(borrow)]
    pub(crate) code: Text<'a>,
    pub(crate) binary: Option<bool>,
    env: Option<BTreeMap<String, Value>>,
    pub(crate) unpacked: Option<Places>,
}

/// Where a launcher finds the code.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Places {
    /// A writable folder above the code.
    pub(crate) home: PathBuf,
    /// The action's file, or the top folder of its archive.
    pub(crate) source: PathBuf,
    /// Set if the agent keeps what the interpreter compiles.
    pub(crate) compile_cache: Option<PathBuf>,
}

/// A `/prepare` request.
#[derive(Debug, Deserialize)]
pub(crate) struct Preparation {
    pub(crate) concurrency: u32,
    pub(crate) env: BTreeMap<String, String>,
}

impl<'a> InitRequest<'a> {
    pub(crate) fn parse(body: &'a [u8]) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct Envelope<'a> {
            #[serde(borrow, default)]
            value: Option<InitRequest<'a>>,
        }
        Ok(serde_json::from_slice::<Envelope<'a>>(body)?.value.unwrap_or_default())
    }

    pub(crate) fn binary(&self) -> bool {
        self.binary.unwrap_or(false)
    }

    /// The init parameters and `__OW_…` values. What is not a string is given as its JSON text.
    pub(crate) fn env(&self) -> BTreeMap<String, String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.env.iter().flatten().map(|(key, value)| (key.clone(), text(value))).collect()
    }
}

/// A `/run` request. `value` is left unparsed: most runtimes only pass it on.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RunRequest<'a> {
    #[serde(borrow)]
    pub(crate) value: Option<&'a RawValue>,
    #[serde(borrow)]
    pub(crate) namespace: Text<'a>,
    #[serde(borrow)]
    pub(crate) action_name: Text<'a>,
    #[serde(borrow)]
    pub(crate) action_version: Text<'a>,
    #[serde(borrow)]
    pub(crate) activation_id: Text<'a>,
    #[serde(borrow)]
    pub(crate) transaction_id: Text<'a>,
    #[serde(borrow)]
    pub(crate) traceparent: Text<'a>,
    #[serde(borrow)]
    pub(crate) deadline: Text<'a>,
}

impl<'a> RunRequest<'a> {
    pub(crate) fn parse(body: &'a [u8]) -> Result<Self, serde_json::Error> {
        // Checking the whole body at once is faster than checking each string.
        str::from_utf8(body).map_or_else(|_| parse_bytes(body), serde_json::from_str)
    }
}

/// Says where a body is not UTF-8.
#[cold]
fn parse_bytes(body: &[u8]) -> Result<RunRequest<'_>, serde_json::Error> {
    serde_json::from_slice(body)
}

/// A string field of an envelope: borrowed where JSON allows it, empty when absent or null. Numbers are
/// taken too, since some callers send the deadline as one.
#[derive(Debug, Default, Clone)]
pub(crate) struct Text<'a>(Cow<'a, str>);

impl Text<'_> {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn or<'b>(&'b self, default: &'b str) -> &'b str {
        if self.0.is_empty() { default } else { &self.0 }
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor)
    }
}

struct TextVisitor;

impl<'de> Visitor<'de> for TextVisitor {
    type Value = Text<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Text(Cow::Borrowed(text)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Text(Cow::Owned(text.to_owned())))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Self::Value, E> {
        Ok(Text(Cow::Owned(number.to_string())))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Self::Value, E> {
        Ok(Text(Cow::Owned(number.to_string())))
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Self::Value, E> {
        Ok(Text(Cow::Owned(number.to_string())))
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(Text::default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;

    use super::*;

    #[test]
    fn code_without_escapes_is_borrowed_from_the_body() {
        let body = br#"{"value":{"name":"a","code":"QUJD","binary":true,"env":{"k":"v","n":7}}}"#;
        let init = InitRequest::parse(body).unwrap();
        assert_matches!(init.code.0, Cow::Borrowed("QUJD"));
        assert!(init.binary());
        assert_eq!(init.env().get("n").map(String::as_str), Some("7"));
        assert_eq!(init.main.or("main"), "main");
    }

    #[test]
    fn nulls_and_numbers_in_an_envelope_are_taken() {
        let run = RunRequest::parse(br#"{"value":null,"namespace":null,"deadline":1234,"extra":[1]}"#).unwrap();
        assert_eq!(run.namespace.as_str(), "");
        assert_eq!(run.deadline.as_str(), "1234");
        assert!(InitRequest::parse(br#"{"value":null}"#).unwrap().env().is_empty());
    }

    #[test]
    fn only_32_lower_case_hex_digits_are_an_activation_id() {
        assert!(is_activation_id("0123456789abcdef0123456789abcdef"));
        assert!(!is_activation_id("0123456789ABCDEF0123456789abcdef"));
        assert!(!is_activation_id("0123"));
    }
}
