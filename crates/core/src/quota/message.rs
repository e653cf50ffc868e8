//! What a namespace's home and the other nodes say to each other. `quota.proto` has the same fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Namespace, Resource};
use crate::ids::{Epoch, NodeId};
use crate::time::Micros;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Message {
    pub namespace: Namespace,
    pub from: NodeId,
    pub epoch: Epoch,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Body {
    Report(Report),
    Grant(Grant),
    Poll(TableId),
}

/// The home's epoch, and a number within it.
pub type TableId = (Epoch, u64);

/// All that a node holds and wants. From its sending on, the node takes no grant for an earlier report.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Report {
    pub number: u64,
    /// The table that has polled the node last. It shows a new home that the report is no old one.
    pub table: Option<TableId>,
    /// A digest of the members that the node takes for live.
    pub view: u64,
    /// The members whose permits the node would still wait out.
    pub silent: Vec<NodeId>,
    pub lines: BTreeMap<Resource, Line>,
    pub wants: Vec<Want>,
    /// Memory times duration of the calls that ended at the node in the last minute.
    pub mb_ms: u64,
}

/// A node's use of one limited resource.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Line {
    /// The limit as the node knows it. The home may not have heard of it yet.
    pub most: u64,
    pub amount: Amount,
    /// For calls: the permits that would admit all that wait, and those that the node would like to have.
    pub needed: u64,
    pub desired: u64,
    /// For a rate: when the oldest call leaves the minute.
    pub frees_in_us: Option<Micros>,
    /// For containers and memory: how long the next container to give way has been idle. 0 for a busy one.
    pub idle_us: Option<Micros>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Amount {
    /// All that counts against the limit.
    pub held: u64,
    /// The part that may accept further runs. For calls: the part in use.
    pub kept: u64,
    /// The part that is about to come free, without waiting for a run.
    pub leaving: u64,
}

/// What one more running container of an action takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Need {
    pub memory_mb: u64,
    /// Otherwise a paused container is resumed.
    pub starts: bool,
    /// Calls wait, and no container of the action is known to serve.
    pub starves: bool,
    /// The action's limit.
    pub instances: Option<u64>,
    /// The node's last epoch had this permit. The home only sees a want that has waited long.
    pub was_held: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Want {
    pub action: Arc<str>,
    pub need: Need,
    pub waited_us: Micros,
}

/// Answers a report and renews its permits. Further grants for the same report follow when the answer changes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Grant {
    /// The epoch of the report's node, and the report's number.
    pub report: (Epoch, u64),
    pub ttl_us: Micros,
    pub allowances: BTreeMap<Resource, Allowance>,
    /// The actions whose wants are met.
    pub granted: Vec<Arc<str>>,
    pub give_way: Option<GiveWay>,
    /// The home has heard from every member or has waited it out, so the totals leave no container out.
    pub is_complete: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Allowance {
    /// The limit, and what all nodes hold.
    pub most: u64,
    pub total: u64,
    /// What the node may keep. Less than it has only where the limit is passed.
    pub cap: u64,
    /// For calls: no node has a permit to spare. One may come free in this time.
    pub exhausted_for_us: Option<Micros>,
    /// A custom policy's words for the limit.
    pub reason: Option<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct GiveWay {
    pub resource: Resource,
    pub least_idle_us: Micros,
}

impl Message {
    /// Whether it reports an action that may have only one container.
    pub(crate) fn counts_single_instance(&self) -> bool {
        let is_single =
            |(resource, line): (&Resource, &Line)| matches!(resource, Resource::Instances(_)) && line.most == 1;
        matches!(&self.body, Body::Report(report) if report.lines.iter().any(is_single))
    }
}

impl Amount {
    pub fn plus(self, other: Self) -> Self {
        Self {
            held: self.held.saturating_add(other.held),
            kept: self.kept.saturating_add(other.kept),
            leaving: self.leaving.saturating_add(other.leaving),
        }
    }

    pub fn in_use(amount: u64) -> Self {
        Self { held: amount, kept: amount, leaving: 0 }
    }
}

impl Need {
    /// How much it takes of each resource, whether limited or not.
    pub fn parts(self, action: &str) -> impl Iterator<Item = (Resource, u64)> + use<> {
        let new = self.starts.then(|| [(Resource::Instances(action.into()), 1), (Resource::Containers, 1)]);
        new.into_iter().flatten().chain([(Resource::Memory, self.memory_mb)])
    }
}
