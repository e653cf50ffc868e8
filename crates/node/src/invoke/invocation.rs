//! The request, result and error types of an invocation, shared by the HTTP API and the node.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::cause::{Lack, QueueLimit};
use embermesh_core::output::Refusal;
use embermesh_store::ActivationRecord;
use embermesh_types::trace::TraceParent;

use crate::tenants::Throttled;

/// A user's call of an action.
#[derive(Debug, Clone)]
pub struct Call {
    pub namespace: String,
    /// `action`, `package/action` or `binding/action`. A shared action of another namespace has `/namespace/` before it.
    pub name: String,
    /// The caller's parameters: one JSON object, validated by the API. The node adds the action's own parameters.
    pub params: Bytes,
    pub transaction_id: String,
    /// The journal does not keep it.
    pub trace: Option<Box<TraceParent>>,
    /// The caller's identity.
    pub subject: String,
}

/// Whether the caller waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Blocking: the caller waits for the result, up to this timeout.
    For(Duration),
    /// Asynchronous: the caller waits only for acceptance.
    No,
}

/// The result of a call.
#[derive(Debug)]
pub enum Invoked {
    /// The activation ended while the caller waited. Log lines are added to the stored record later.
    Ended(Arc<ActivationRecord>),
    /// The activation continues asynchronously. Its record can be fetched later by this id of 32 hex digits.
    Accepted { activation_id: String },
}

/// Why a call was rejected or did not run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvokeError {
    #[error("action `{namespace}/{name}` does not exist: check the name; one just made at another node takes a moment")]
    NotFound { namespace: String, name: String },
    #[error("`{name}` is a service, which takes only HTTP requests: `embermesh action get {name} --url` tells where")]
    Service { name: String },
    #[error("Request defines parameters that are not allowed (e.g., reserved properties).")]
    ProtectedParameter { key: String },
    #[error("too many activations of `{name}` are waiting: {}; try again in {} ms", limit_text(*limit), retry_after.as_millis())]
    QueueFull { name: String, limit: QueueLimit, retry_after: Duration },
    #[error("no capacity for `{name}` on this node or its peers: {}; try again in {} ms", lack_text(*lack), retry_after.as_millis())]
    NoCapacity { name: String, lack: Lack, retry_after: Duration },
    #[error(transparent)]
    Throttled(#[from] Box<Throttled>),
    #[error("this node is draining; use another one")]
    Draining,
    #[error("action `{namespace}/{name}` was deleted while the activation waited")]
    Deleted { namespace: String, name: String },
    #[error("the caller disconnected before the activation could run")]
    Cancelled,
    #[error(
        "this node can't promise to run asynchronous invocations ({reason}): call with blocking=true, or use another node; the node recovers automatically once the cause is gone"
    )]
    NotDurable { reason: String },
    #[error(
        "activation `{activation_id}` has not ended, and this node can't promise that it will ({reason}): the activation continues if it has started, and is cancelled otherwise"
    )]
    NotPromised { activation_id: String, reason: String },
    #[error(
        "activation `{activation_id}` was not accepted, since no second node confirmed its copy; a node that got the copy may still run it: look the activation up before you call again"
    )]
    Unconfirmed { activation_id: String },
}

impl InvokeError {
    /// `None` for a refusal that counts as a failure of the call.
    pub(crate) fn of(refusal: Refusal, namespace: &str, name: &str) -> Option<Self> {
        let name = name.to_owned();
        Some(match refusal {
            Refusal::QueueFull { retry_after_us, limit } => {
                Self::QueueFull { name, limit, retry_after: Duration::from_micros(retry_after_us) }
            }
            Refusal::NoCapacity { retry_after_us, lack } => {
                Self::NoCapacity { name, lack, retry_after: Duration::from_micros(retry_after_us) }
            }
            Refusal::Draining => Self::Draining,
            Refusal::Cancelled => Self::Cancelled,
            Refusal::Deleted => Self::Deleted { namespace: namespace.to_owned(), name },
            Refusal::Aborted
            | Refusal::GivenUp
            | Refusal::InitFailed
            | Refusal::StartFailed
            | Refusal::TooLarge { .. } => return None,
        })
    }

    /// As the metric of refusals shows it: one of the metrics' `CALL_REFUSALS`.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::NoCapacity { lack: Lack::Memory | Lack::OtherStarts, .. } => "memory",
            Self::NoCapacity { lack: Lack::LargeNode, .. } => "too_large",
            Self::NoCapacity { lack: Lack::Slot | Lack::Concurrency { .. }, .. } => "all_busy",
            Self::NoCapacity { lack: Lack::Engine, .. } => "engine",
            Self::QueueFull { limit: QueueLimit::Calls, .. } => "queue_per_action",
            Self::QueueFull { limit: QueueLimit::Bytes, .. } => "queue_bytes",
            Self::NoCapacity { lack: Lack::Limit { limit, .. }, .. } => limit.name(),
            Self::NoCapacity { lack: Lack::Permit, .. } => "permit",
            Self::NoCapacity { lack: Lack::Placement, .. } => "placement",
            Self::NoCapacity { lack: Lack::Majority, .. } => "minority",
            Self::Throttled(refusal) => refusal.throttle.limit.name(),
            Self::Draining => "draining",
            _ => "other",
        }
    }
}

fn limit_text(limit: QueueLimit) -> &'static str {
    match limit {
        QueueLimit::Calls => "their number has reached `protocol.queue_per_action`",
        QueueLimit::Bytes => "waiting parameters fill this action's share of `protocol.queue_bytes`",
    }
}

fn lack_text(lack: Lack) -> Cow<'static, str> {
    Cow::Borrowed(match lack {
        Lack::Limit { limit, most } => {
            return format!("the limit `{}` of {most} allows no further container", limit.name()).into();
        }
        Lack::Concurrency { slots, instances } => {
            let whose =
                if instances == 1 { "its container".to_owned() } else { format!("each of its {instances} instances") };
            return format!(
                "{whose} takes {slots} requests, streams or connections at a time, and none came free (raise --concurrency, or \
                 end some: `embermesh exec` still gets in)"
            )
            .into();
        }
        Lack::Permit => {
            "the node that enforces its mesh-wide limits did not allow another container in time (see `embermesh limits show`)"
        }
        Lack::Placement => {
            "no live node has the labels and the processor that it needs, outside dedicated memory, or those are drained or can't confine it (see `embermesh members` and `embermesh doctor`)"
        }
        Lack::Majority => {
            "it has one instance or `needs-majority`, and this node sees at most half of the members (`embermesh forget` removes dead ones)"
        }
        Lack::Memory => {
            "running calls held the memory for all of `protocol.max_memory_wait`, as do actions that wait for each other \
             (add memory, or lower the actions' --memory)"
        }
        Lack::OtherStarts => "other containers held the memory while they started (try again, or add memory)",
        Lack::LargeNode => {
            "no live node reports as much memory as the action needs (lower its --memory, or raise a node's)"
        }
        Lack::Slot => {
            "all its containers stayed busy, as they do if the action calls itself (add memory, or raise the action's --concurrency)"
        }
        Lack::Engine => "the engine brought no container up in time (see `embermesh doctor`)",
    })
}
