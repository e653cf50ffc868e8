//! What a node offers, and what an action asks of the nodes that run it.
//!
//! A *label* is `key=value` or a bare key. An action that asks for a bare key accepts any value.

use std::collections::BTreeSet;
use std::fmt;

use crate::ids::{ActionSpec, NodeId};
use crate::time::Micros;

/// The label that all actions with several slots ask for, and no others.
pub const CONCURRENT: &str = "concurrent";
/// Begins the label that all actions of one namespace ask for, and no others.
pub const NAMESPACE: &str = "namespace=";

/// How many containers an action has, and where.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Constraints {
    /// The most containers in the mesh.
    pub instances: Option<u64>,
    /// The fewest.
    pub min_warm: u32,
    /// The action runs only at nodes that see most members.
    pub needs_majority: bool,
    pub require: Vec<String>,
    pub prefer: Vec<String>,
    /// The label of the processor that its executable is built for.
    pub arch: Option<String>,
    /// The label of its interpreter. Nodes without it are tried last, since it may have been installed after their start.
    pub runtime: Option<&'static str>,
    /// The node that started a container of this revision before it was published.
    pub tried_on: Option<NodeId>,
    /// The secrets that its containers get at their start.
    pub secrets: Vec<String>,
    pub workload: WorkloadKind,
    /// It is the trial in whose container one command runs, in place of the server.
    pub is_one_off: bool,
    /// The service has a path for readiness checks, which is cheap enough to be asked all the time.
    pub has_ready_path: bool,
    /// Its containers are removed where others would be paused.
    pub never_pauses: bool,
    /// The first container of its trial runs a release command, for up to so long.
    pub release_us: Option<Micros>,
    /// The time that its owner has given the service between SIGTERM and SIGKILL.
    pub stop_timeout_us: Option<Micros>,
    /// The label of the node that has the service's volume.
    pub volume_label: Option<String>,
    /// Its containers need something from their creation on that a stem cell lacks.
    pub takes_no_cell: bool,
    pub bundles: Vec<Bundle>,
}

impl Constraints {
    /// Whether it is a service that must never run twice.
    pub fn is_single(&self) -> bool {
        self.workload.is_service() && self.instances == Some(1)
    }

    /// Whether it is a service with several instances that all run.
    pub fn keeps_several(&self) -> bool {
        self.workload.stays_on() && self.min_warm > 1
    }
}

/// What an action's containers run. All kinds but `Function` are *services*: their runs are HTTP requests, commands, or the
/// openings of connections. No such run goes along with a Reserve, and none is sent twice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum WorkloadKind {
    #[default]
    Function,
    /// A server that starts and pauses with its demand.
    OnDemand,
    /// A server whose instances all run.
    AlwaysOn,
    /// A program without a port whose instances all run.
    Worker,
}

impl WorkloadKind {
    pub fn is_service(self) -> bool {
        self != Self::Function
    }

    /// Whether all `instances` run, whatever the demand. The action then never pauses, and has them as its `min_warm`.
    pub fn stays_on(self) -> bool {
        matches!(self, Self::AlwaysOn | Self::Worker)
    }
}

/// Large code or an image, which a node fetches before its first start.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Bundle {
    pub hash: String,
    pub bytes: u64,
}

#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Profile {
    pub memory_mb: u64,
    pub labels: BTreeSet<String>,
    #[cfg_attr(feature = "serde", serde(default, skip_serializing_if = "Option::is_none"))]
    pub dedication: Option<Dedication>,
    /// It starts successors for peers that are short of memory. A node whose vetoes are off does not.
    #[cfg_attr(feature = "serde", serde(default))]
    pub takes_offers: bool,
    /// A run there may outlast its timeout by so much, since that stands still while its container is stalled.
    #[cfg_attr(feature = "serde", serde(default))]
    pub call_extension_us: u64,
}

/// A share of a node's memory in which only actions run that ask for the label.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Dedication {
    pub label: String,
    pub percent: u8,
}

/// An action, with the labels that its namespace requires.
#[derive(Debug, Clone, Copy)]
pub struct Wishes<'a> {
    pub spec: &'a ActionSpec,
    pub of_namespace: &'a [String],
}

impl Profile {
    pub fn has(&self, wanted: &str) -> bool {
        self.labels.iter().any(|label| matches(wanted, label))
    }

    pub fn zone(&self) -> Option<&str> {
        self.labels.iter().find_map(|label| label.strip_prefix("zone="))
    }

    pub fn fits(&self, wishes: Wishes<'_>) -> bool {
        wishes.spec.memory_mb <= self.open_mb(wishes).unwrap_or(self.memory_mb)
            && wishes.required().chain(&wishes.spec.constraints.arch).all(|wanted| self.has(wanted))
    }

    pub fn has_runtime(&self, spec: &ActionSpec) -> bool {
        spec.constraints.runtime.is_none_or(|label| self.has(label))
    }

    /// The memory outside the dedicated share, if the action has to stay within it.
    pub fn open_mb(&self, wishes: Wishes<'_>) -> Option<u64> {
        let dedication = self.dedication.as_ref().filter(|dedication| !wishes.asks_for(&dedication.label))?;
        Some(self.memory_mb.saturating_mul(100_u64.saturating_sub(dedication.percent.into())) / 100)
    }

    /// The higher, the better the node suits the action.
    pub fn preference(&self, wishes: Wishes<'_>) -> usize {
        let is_for_it = self.dedication.as_ref().is_some_and(|dedication| wishes.asks_for(&dedication.label));
        wishes.spec.constraints.prefer.iter().filter(|wanted| self.has(wanted)).count() + usize::from(is_for_it)
    }
}

impl fmt::Display for Dedication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.percent == 100 { f.write_str(&self.label) } else { write!(f, "{}:{}%", self.label, self.percent) }
    }
}

impl<'a> Wishes<'a> {
    pub fn required(self) -> impl Iterator<Item = &'a String> {
        self.spec.constraints.require.iter().chain(self.of_namespace).chain(&self.spec.constraints.volume_label)
    }

    fn asks_for(self, label: &str) -> bool {
        match label.strip_prefix(NAMESPACE) {
            Some(namespace) => namespace == self.spec.action.namespace(),
            None if label == CONCURRENT => self.spec.concurrency > 1,
            None => self.required().chain(&self.spec.constraints.prefer).any(|wanted| matches(wanted, label)),
        }
    }
}

fn matches(wanted: &str, label: &str) -> bool {
    label.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
}
