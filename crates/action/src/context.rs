//! What an action may know about its activation, and its log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::contract::{RunRequest, Text};
use crate::gate::Gate;
use crate::lines::{ActivationLog, Stream};

/// OpenWhisk's default time-out, for callers that send no deadline.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// One activation, as its handler sees it. Cheap to clone; a clone may outlive the run, but what it logs
/// then belongs to no activation.
#[derive(Debug, Clone)]
pub struct Context(Arc<Inner>);

// The gate and the log use std's mutex, because parking_lot's is not `RefUnwindSafe`, which would show in `Context`.
#[derive(Debug)]
struct Inner {
    /// Activation id, namespace, action name, version, transaction id and traceparent in one allocation, and where each begins.
    texts: String,
    starts: [usize; 7],
    deadline_ms: u64,
    env: Arc<BTreeMap<String, String>>,
    gate: Arc<Gate>,
    log: Arc<ActivationLog>,
}

impl Context {
    pub(crate) fn new(
        request: &RunRequest<'_>,
        env: Arc<BTreeMap<String, String>>,
        gate: Arc<Gate>,
        log: Arc<ActivationLog>,
    ) -> Self {
        let deadline_ms = request
            .deadline
            .as_str()
            .parse()
            .unwrap_or_else(|_| u64::try_from((since_epoch() + DEFAULT_TIMEOUT).as_millis()).unwrap_or(u64::MAX));
        let RunRequest { activation_id, namespace, action_name, action_version, transaction_id, traceparent, .. } =
            request;
        let texts =
            [activation_id, namespace, action_name, action_version, transaction_id, traceparent].map(Text::as_str);
        let starts = std::array::from_fn(|index| texts[..index].iter().map(|text| text.len()).sum());
        Self(Arc::new(Inner { texts: texts.concat(), starts, deadline_ms, env, gate, log }))
    }

    fn text(&self, index: usize) -> &str {
        &self.0.texts[self.0.starts[index]..self.0.starts[index + 1]]
    }

    /// 32 lower-case hex digits.
    pub fn activation_id(&self) -> &str {
        self.text(0)
    }

    pub fn namespace(&self) -> &str {
        self.text(1)
    }

    /// `/namespace/[package/]name`.
    pub fn action_name(&self) -> &str {
        self.text(2)
    }

    /// The version users see, e.g. `0.0.1`.
    pub fn action_version(&self) -> &str {
        self.text(3)
    }

    pub fn transaction_id(&self) -> &str {
        self.text(4)
    }

    /// The header `traceparent` for requests that belong to this call's trace, if it has one.
    pub fn traceparent(&self) -> Option<&str> {
        Some(self.text(5)).filter(|text| !text.is_empty())
    }

    /// When the run should be over, in Unix milliseconds. 60 s from its start if the caller gave none.
    pub fn deadline_ms(&self) -> u64 {
        self.0.deadline_ms
    }

    /// Time left until the deadline; zero after it.
    pub fn remaining(&self) -> Duration {
        Duration::from_millis(self.0.deadline_ms).saturating_sub(since_epoch())
    }

    /// The init parameters, and the `__OW_…` values that were sent with `/init`. They are not in this process's
    /// own environment, which several threads may be reading.
    pub fn env(&self) -> &BTreeMap<String, String> {
        &self.0.env
    }

    /// Runs in progress in this container, this one included.
    pub fn running(&self) -> u32 {
        self.0.gate.running()
    }

    /// The most runs that were in progress in this container at once.
    pub fn peak(&self) -> u32 {
        self.0.gate.peak()
    }

    /// Writes to the activation's log, as stdout; each line of `text` becomes one.
    pub fn log(&self, text: impl AsRef<str>) {
        self.0.log.text(Stream::Stdout, text.as_ref());
    }

    /// Writes to the activation's log, as stderr; each line of `text` becomes one.
    pub fn log_err(&self, text: impl AsRef<str>) {
        self.0.log.text(Stream::Stderr, text.as_ref());
    }
}

/// Time since 1970, zero on a clock set before it.
pub(crate) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
