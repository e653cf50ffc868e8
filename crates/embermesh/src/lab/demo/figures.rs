//! What the demo measures, and how it is shown.

use serde::Serialize;

use crate::lab::samples::Quantiles;

/// The output of `--json`. The counts are based on the actions' responses.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Figures {
    pub(super) nodes: u32,
    /// `process` or `docker`.
    pub(super) engine: &'static str,
    pub(super) cold_start_ms: Quantiles,
    /// The Docker engine's own create and start of the same image, measured between the cold starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bare_start_ms: Option<Quantiles>,
    /// The latency of a call to a paused container. Docker only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resumed_ms: Option<Quantiles>,
    /// The first call of a new Python function, with processes, where Python is installed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) python_first_call_ms: Option<Quantiles>,
    /// The round trip of one piece of a stream, through a peer to a service. With processes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stream_piece_us: Option<Quantiles>,
    pub(super) local_warm_us: Quantiles,
    pub(super) remote_new_lease_us: Quantiles,
    pub(super) remote_held_lease_us: Quantiles,
    pub(super) grpc_echo_us: Quantiles,
    /// The number of samples for each warm latency.
    pub(super) samples: u64,
    pub(super) cold_samples: u64,
    /// Invocations at other nodes that the first node's container answered.
    pub(super) reused_remotely: u64,
    /// Sequential round-robin calls of a single-slot action across the nodes. One entry for each pause length.
    pub(super) turns: Vec<Turns>,
    /// Containers that served any call of the reuse step, including failed attempts.
    pub(super) cold_starts: u64,
    /// 200 simultaneous activations, of an action that allows concurrency and of one that doesn't.
    pub(super) concurrent: Burst,
    pub(super) sequential: Burst,
    /// Containers started by simultaneous first calls at all nodes, whether or not they served a call.
    pub(super) herd_cold_starts: u64,
    /// Manual removals by outcome, including those of failed attempts.
    pub(super) vetoed: u64,
    pub(super) committed: u64,
    /// A call of a slow action whose container was offered to a peer, and then evicted. With processes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) call_after_offer_ms: Option<u64>,
    /// Slots of a killed holder that were in simultaneous use again afterwards.
    pub(super) slots_recovered: u64,
    pub(super) recovered_after_ms: u64,
    /// The whole demo, from the start of the agents to their end, unless they are kept.
    pub(super) took_ms: u64,
}

/// Sequential calls, sent round-robin to the nodes.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Turns {
    pub(super) pause_ms: u64,
    pub(super) calls: u64,
    /// Containers that served any of the calls.
    pub(super) containers: u64,
    /// Excludes the first call, which is a cold start.
    pub(super) slowest_ms: f64,
}

/// One load of many activations at once.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Burst {
    pub(super) activations: u64,
    pub(super) containers: u64,
    /// Peak concurrency in one container, as counted by the container. For a concurrent action, it is measured with
    /// calls that wait for one another.
    pub(super) peak: u64,
    pub(super) took_ms: f64,
}
