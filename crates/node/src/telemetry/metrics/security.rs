//! What a secured node counts.

use metrics::{Counter, Gauge};

/// Why something that came to the mesh port was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    Plaintext,
    Handshake,
    Throttled,
    Stranger,
    Expired,
    Ejected,
    Token,
    WrongSender,
    DatagramUnsealed,
    DatagramKey,
    DatagramForged,
    DatagramReplayed,
}

/// In the order of [`Refusal`].
pub(crate) const REASONS: [&str; 12] = [
    "plaintext",
    "handshake",
    "throttled",
    "stranger",
    "expired",
    "ejected",
    "token",
    "wrong_sender",
    "datagram_unsealed",
    "datagram_key",
    "datagram_forged",
    "datagram_replayed",
];

#[derive(Debug, Clone)]
pub(crate) struct TrustMetrics {
    pub(crate) refusals: [Counter; REASONS.len()],
    pub(crate) certificate_expiry: Gauge,
}

impl TrustMetrics {
    pub(crate) fn refused(&self, why: Refusal) {
        self.refusals[why as usize].increment(1);
    }
}

/// The series of `embermesh_api_refusals_total`.
#[derive(Debug, Clone)]
pub(crate) struct ApiRefusals {
    pub(crate) plaintext: Counter,
    pub(crate) no_key: Counter,
    pub(crate) wrong_key: Counter,
    pub(crate) forbidden: Counter,
    pub(crate) handshake: Counter,
    pub(crate) evicted: Counter,
}

impl ApiRefusals {
    pub(crate) fn new(counter: impl Fn(&'static str) -> Counter) -> Self {
        let [plaintext, no_key, wrong_key, forbidden, handshake, evicted] =
            ["plaintext", "no_key", "wrong_key", "forbidden", "handshake", "evicted"].map(counter);
        Self { plaintext, no_key, wrong_key, forbidden, handshake, evicted }
    }
}
