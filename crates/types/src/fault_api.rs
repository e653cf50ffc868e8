//! The JSON of `/mesh/v1/faults`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// `GET /mesh/v1/faults`: the faults injected at this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FaultsView {
    pub links: Vec<LinkFaultView>,
    pub engine_stalled: bool,
    #[serde(default, skip_serializing_if = "is_false")]
    pub runtime_broken: bool,
    /// Parts per million that the node's clock runs fast.
    pub clock_drift_ppm: i64,
    /// Seconds that its wall clock is ahead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_shift_s: Option<i32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub messages: Vec<MessageFault>,
    /// Those of `messages` that have hit no message yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle_messages: Vec<MessageFault>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub traps: Vec<Trap>,
    /// The trap that has sprung.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sprung: Option<Trap>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<ServerFault>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkFaultView {
    /// A node id, or a mesh address `ip:port`.
    pub peer: String,
    #[serde(default)]
    pub send: Direction,
    #[serde(default)]
    pub receive: Direction,
}

/// `POST /mesh/v1/faults`. Omitted settings are unchanged. A link listed without faults is restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultsRequest {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkFaultView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine_stalled: Option<bool>,
    /// No new container starts. `engine_stalled` without it ends this fault too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_broken: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_drift_ppm: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_shift_s: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<Vec<MessageFault>>,
    /// Only the first to spring takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traps: Option<Vec<Trap>>,
    /// `traps` without it ends these faults too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub servers: Option<Vec<ServerFault>>,
}

/// Breaks one container of a service: the next at this node to get a request. Its successors are healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerFault {
    /// The service's name, in any namespace.
    pub action: String,
    pub how: Symptom,
    /// In answers: the container, once one is broken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
}

/// What a broken server does with each request and check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Symptom {
    /// It answers 503.
    Error,
    Hang,
    /// It closes the connection.
    Close,
}

/// Longest delay of a link.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// One direction of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Direction {
    /// Connections hang and datagrams are lost.
    pub cut: bool,
    /// The added latency, at most a minute.
    pub delay_ms: u64,
    /// Share of datagrams that are lost, 0 to 1.
    pub loss: f64,
    /// Share of datagrams that are duplicated, 0 to 1.
    pub duplicate: f64,
    /// The most that is added to the delay at random.
    #[serde(skip_serializing_if = "is_zero")]
    pub jitter_ms: u64,
    /// Connections hang, and datagrams pass.
    #[serde(skip_serializing_if = "is_false")]
    pub closed: bool,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Direction {
    pub fn stops_connections(&self) -> bool {
        self.cut || self.closed
    }

    /// Validates the shares and the delay.
    pub fn check(&self) -> Result<(), String> {
        for (name, share) in [("loss", self.loss), ("duplicate", self.duplicate)] {
            if !(0.0..=1.0).contains(&share) {
                return Err(format!("`{name}` {share} is not a fraction: give 0 to 1"));
            }
        }
        for (name, ms) in [("delay_ms", self.delay_ms), ("jitter_ms", self.jitter_ms)] {
            if Duration::from_millis(ms) > MAX_DELAY {
                return Err(format!("`{name}` {ms} is over a minute: cut the link instead"));
            }
        }
        Ok(())
    }
}

/// A fault on one kind of message that a node sends to one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MessageFault {
    /// A node id.
    pub peer: String,
    pub message: Message,
    pub how: Mishap,
    /// The share of such messages that it hits.
    pub share: f64,
    /// How late the message or its copy is, or how long its sender needs to notice a loss.
    #[serde(default)]
    pub delay_ms: u64,
    /// The most that is added to the delay at random.
    #[serde(default)]
    pub jitter_ms: u64,
    /// For `throttle`.
    #[serde(default)]
    pub bytes_per_second: u64,
}

/// The kinds of requests between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Message {
    Reserve,
    Run,
    Release,
    Recall,
    Intent,
    Veto,
    Notice,
    Quota,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mishap {
    Drop,
    DropReply,
    Delay,
    Duplicate,
    /// The exchange breaks at once, and the request may or may not arrive.
    Reset,
    Throttle,
}

/// A fault that the node brings on itself at the next such moment, before a message of that step leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trap {
    pub on: Moment,
    pub then: Halt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Moment {
    Grant,
    Run,
    LeaseEnd,
    Intent,
    Window,
    Commit,
    Accept,
    Hold,
    Give,
    Take,
    Seal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Halt {
    Kill,
    Stop,
    /// All links are cut until the trap is taken away.
    Cut,
}

impl MessageFault {
    pub fn check(&self) -> Result<(), String> {
        if !(0.0..=1.0).contains(&self.share) {
            return Err(format!("`share` {} is not a fraction: give 0 to 1", self.share));
        }
        if self.how == Mishap::Throttle && self.bytes_per_second == 0 {
            return Err("`throttle` needs `bytes_per_second` above 0".to_owned());
        }
        Direction { delay_ms: self.delay_ms, jitter_ms: self.jitter_ms, ..Direction::default() }.check()
    }
}

impl Message {
    pub const ALL: [Self; 8] =
        [Self::Reserve, Self::Run, Self::Release, Self::Recall, Self::Intent, Self::Veto, Self::Notice, Self::Quota];
}

impl Moment {
    /// Those that any load brings about.
    pub const USUAL: [Self; 7] =
        [Self::Grant, Self::Run, Self::LeaseEnd, Self::Intent, Self::Window, Self::Commit, Self::Accept];

    pub fn says(self) -> &'static str {
        match self {
            Self::Grant => "between a grant and its reply",
            Self::Run => "as it sends a run on a lease",
            Self::LeaseEnd => "as a lease that it holds ends",
            Self::Intent => "as it opens a round",
            Self::Window => "as it hears of a peer's open window",
            Self::Commit => "between a commit and the engine's call",
            Self::Accept => "between its journal and a 202",
            Self::Hold => "before the last copy of a volume that moves",
            Self::Give => "between giving a volume away and telling its heir",
            Self::Take => "between taking a volume and telling anyone",
            Self::Seal => "as the copy of a volume has become complete",
        }
    }
}
