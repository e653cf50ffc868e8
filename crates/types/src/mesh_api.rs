//! The JSON types of `/mesh/v1`, shared by the server and the command line.
//!
//! These are stable: a field is added, never renamed or given another unit. Times ending in `_ms` are
//! durations counted by the answering node, except `at_ms` (Unix time, milliseconds).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::action::Collection;

/// `GET /mesh/v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    pub members: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node_id: String,
    /// UUID made with the data folder.
    pub instance: String,
    /// Rises at every start.
    pub epoch: u64,
    /// `host:port` of gossip (UDP) and gRPC (TCP).
    pub mesh_addr: String,
    /// `host:port` of the HTTP API; empty if the node advertises none.
    pub api_addr: String,
    /// `live`, `draining`, `sick`, `left` or `dead`.
    pub state: String,
    /// What the answering node finds wrong with it. A member that still serves with these is not `sick`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ailments: Vec<Ailment>,
    /// The peer's Embermesh version.
    pub version: String,
    pub memory_mb: u64,
    /// The node's `node.zone`; empty if unset.
    pub zone: String,
    /// Those that its operator gave it, and those that it found itself.
    pub labels: Vec<String>,
    /// As `node.dedicated` is written; empty if unset.
    pub dedicated: String,
    /// Smoothed gRPC round trip from the answering node; 0 until measured and for itself.
    pub rtt_us: u64,
    /// Whether this is the node that answers.
    #[serde(rename = "self")]
    pub is_self: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ailment {
    /// Of links: `unreachable`, `relayed`, `unreached` or `cut-off`. Of hosts: `starved`, `runtime` or `release`.
    pub cause: String,
    #[serde(flatten)]
    pub problem: Problem,
}

/// `GET /mesh/v1/containers[?all_nodes=true]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containers {
    pub containers: Vec<Container>,
    /// Peers that did not answer in time (only with `all_nodes`).
    #[serde(default)]
    pub unreachable: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub container_id: String,
    /// The owner.
    pub node_id: String,
    pub namespace: String,
    pub action: String,
    /// `counter@node`.
    pub revision: String,
    /// `starting`, `initializing`, `warm`, `pausing`, `paused`, `resuming`, `retiring`, `removing`, `failed`.
    pub state: String,
    pub slots: u32,
    /// Runs in flight, with or without a lease, and open connections to a TCP service.
    pub busy: u32,
    /// Slots that peers hold by lease.
    pub leased: u32,
    pub idle_ms: u64,
    /// The limit.
    pub memory_mb: u64,
    /// The latest sample of what the container holds, if its engine can measure it.
    pub memory_used_mb: Option<u32>,
    /// What counts against its node's memory.
    pub charged_mb: u64,
    /// It is paused, and most of its memory has gone to swap.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asleep: bool,
    /// What counts against its node's swap.
    pub swap_mb: u64,
    /// What it has written outside its volume, once that has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_mb: Option<u64>,
    /// Why it is still here, in words.
    pub why: String,
    /// Its node drains, and it serves until a peer has a successor.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_successor: bool,
    /// Total runs started in the container.
    pub runs: u64,
    /// The open intent's id, if there is one.
    pub intent: Option<String>,
}

/// `GET /mesh/v1/leases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    /// Leases that this node holds at peers.
    pub held: Vec<Lease>,
    /// Leases that this node granted to peers.
    pub granted: Vec<Lease>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The fence: `owner-epoch-Lcounter`.
    pub lease_id: String,
    pub owner: String,
    pub holder: String,
    pub container_id: String,
    pub namespace: String,
    pub action: String,
    pub slots: u32,
    pub busy: u32,
    /// Until the answering node stops using it (held) or takes the slots back (granted).
    pub expires_in_ms: u64,
}

/// `GET /mesh/v1/intents`: the node's own intents and those received from peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intents {
    pub intents: Vec<Intent>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// `container_id-rN`, N being the round.
    pub intent_id: String,
    pub owner: String,
    pub container_id: String,
    pub namespace: String,
    pub action: String,
    /// `pause` or `remove`.
    pub kind: String,
    pub urgent: bool,
    pub round: u32,
    pub closes_in_ms: u64,
    pub window_ms: u64,
    /// Vetoes that the owner has counted in this round.
    pub vetoes: Vec<VetoView>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VetoView {
    pub peer: String,
    pub hold_ms: u64,
}

/// Answer to `POST /mesh/v1/containers/{id}/pause` and `…/remove` (200 when `committed` or `retired`, else 409).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntentOutcome {
    pub intent_id: String,
    pub container_id: String,
    pub kind: String,
    /// `committed`, `vetoed`, `cancelled` or `retired` (`--force`: removed without asking).
    pub outcome: String,
    /// In words, e.g. `n2 vetoed for 12000 ms`.
    pub reason: String,
    pub vetoes: Vec<VetoView>,
}

/// `GET /mesh/v1/entities`: the packages and actions of all namespaces, in an order in which they can be created.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entities {
    pub entities: Vec<EntityRef>,
    /// The list is empty, and no peer has confirmed that: the node may not have reached its mesh yet.
    #[serde(default)]
    pub unconfirmed: bool,
    /// The number of secrets, which are not listed.
    #[serde(default)]
    pub secrets: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EntityRef {
    pub collection: Collection,
    pub namespace: String,
    pub name: String,
}

impl std::fmt::Display for EntityRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.collection {
            Collection::Limits => write!(f, "the set of limits of {}", self.namespace),
            _ => write!(f, "{} {}/{}", self.collection.noun(), self.namespace, self.name),
        }
    }
}

/// `GET /mesh/v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub node_id: String,
    pub instance: String,
    pub epoch: u64,
    pub version: String,
    pub cluster: String,
    pub engine: String,
    pub mesh_addr: String,
    pub api_addr: String,
    /// Where the node serves services, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_addr: Option<String>,
    pub uptime_ms: u64,
    pub ready: bool,
    /// Why the node is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// A warning that the container engine is slow. It does not affect readiness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow: Option<String>,
    pub draining: bool,
    /// Whether this agent was started with `--enable-fault-injection`.
    pub fault_injection: bool,
    pub peers_live: u32,
    /// Seeds given with `--join` that have not answered yet.
    pub joining: Vec<String>,
    /// Wrong `--join` addresses, and ports that are closed between this node and others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// What the node has outlived and its operator should know, such as a damaged store or a change that has lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<Problem>,
    /// What lets a container of this node harm its neighbours.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_guards: Vec<Problem>,
    /// The certificates for services and the API that expire soon, can't be read, or could not be ordered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificate_problems: Vec<Problem>,
    /// Why services that must never run twice are frozen here, or don't start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub majority_problems: Vec<Problem>,
    /// Why the last `leave` was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leave_failed: Option<String>,
    pub containers: u32,
    pub memory_mb: u64,
    pub memory_used_mb: u64,
    /// What the host lacks for `engine.charge = "use"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why_limits_are_charged: Option<String>,
    /// The stem cells that are ready, and what all cells hold of the free memory.
    pub cells: u64,
    pub cells_mb: u64,
    pub sleep: Sleep,
    pub queued: u64,
    pub running: u64,
    /// Activations that were accepted with a 202 and have not ended.
    pub owed: u64,
    pub actions: u64,
    pub gossip_bytes_sent: u64,
    pub gossip_bytes_received: u64,
    pub gossip_dropped: u64,
    pub gossip_restarts: u64,
    /// Datagrams dropped because the kernel's receive buffer was full.
    pub gossip_overflowed: u64,
    /// Advice for the operator if the host's buffer limit is too small for a mesh of this size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip_buffer: Option<String>,
    /// The volumes that this node has, or has set aside.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<crate::volume::VolumeView>,
    /// The services whose volumes have a copy here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_copies: Vec<String>,
    /// The services whose volumes could have no copy without this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needed_for_copies: Vec<String>,
    /// The Unix time at which the mesh's last whole backup ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup_ms: Option<u64>,
    /// Why a later backup, or a check of the newest one, has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_problem: Option<String>,
    /// Counters since start: activations by how served, and what the protocol did.
    pub served: Served,
}

/// A node's sleeping containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sleep {
    /// `engine.swap`, and how much of it is taken.
    pub budget_mb: u64,
    pub swap_mb: u64,
    pub sleepers: u64,
    /// Since the node's start.
    pub sleeps: u64,
    pub wakes: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

impl Container {
    /// Its state for people.
    pub fn shown_state(&self) -> &str {
        if self.asleep { "asleep" } else { &self.state }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    pub local: u64,
    pub leased: u64,
    pub resumed: u64,
    pub cold: u64,
    pub refused: u64,
    pub cold_starts: u64,
    pub leases_granted: u64,
    pub leases_denied: u64,
    pub leases_expired: u64,
    pub intents_committed: u64,
    pub intents_vetoed: u64,
    pub intents_cancelled: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub found: String,
    pub mend: String,
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.found, self.mend)
    }
}

/// `GET /mesh/v1/links`: fresh probes of up to 64 live peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkChecks {
    pub links: Vec<LinkCheck>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkCheck {
    pub node_id: String,
    pub mesh_addr: std::net::SocketAddr,
    /// Why a new connection got no answer.
    pub error: Option<String>,
    /// The peer's clock minus this node's. `None` after an error.
    pub clock_offset_ms: Option<i64>,
    /// Whether full-sized packets pass in both directions. `None` in the same cases.
    pub large_packets: Option<bool>,
}

/// Answer to `POST /mesh/v1/nodes/{node}/forget`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgotten {
    pub node_id: String,
    /// One for each live peer that may still list the node.
    pub errors: Vec<String>,
    /// The services that stay down without it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<crate::down::DownService>,
}

/// Body of `POST /mesh/v1/drain`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// How long to wait for runs to end; the configured default when absent.
    pub deadline_ms: Option<u64>,
    /// Kill what is left at the deadline.
    #[serde(default)]
    pub force: bool,
}

/// Body of `POST /mesh/v1/leave`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    /// Leave although accepted activations have not ended: they are left in the data folder.
    #[serde(default)]
    pub force: bool,
}

/// Answer to `POST /mesh/v1/drain`: 200 when empty, 409 when something is left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainOutcome {
    pub drained: bool,
    /// Container ids still there at the deadline.
    pub left: Vec<String>,
    /// Calls of this node that still ran at peers.
    #[serde(default)]
    pub at_peers: u32,
    /// Asynchronous activations that had no record yet, including those running at peers.
    #[serde(default)]
    pub owed: u32,
    /// Runs that were ended at the deadline, by `force`.
    #[serde(default)]
    pub killed: u32,
    /// Asynchronous activations that `force` aborted before they started.
    #[serde(default)]
    pub given_up: u32,
    /// What has become of each volume, for people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// Body of `POST /mesh/v1/containers/{id}/pause|remove`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IntentRequest {
    #[serde(default)]
    pub force: bool,
}

/// Body of `POST /mesh/v1/intents/{id}/veto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VetoRequest {
    /// How long the container should be kept; the most allowed when absent.
    pub hold_ms: Option<u64>,
}

/// One event of `GET /mesh/v1/events` (server-sent events, `data:` holds this as JSON).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    pub at_ms: u64,
    pub node_id: String,
    /// e.g. `container_starting`, `container_warm`, `lease_granted`, `intent_opened`, `veto_received`, `intent_committed`, `peer_up`.
    pub kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

/// Answer to `POST /mesh/v1/namespaces/{namespace}/cancel`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancelled {
    pub waiting: u64,
    pub running: u64,
    /// One for each node whose calls may go on.
    pub errors: Vec<String>,
}

/// `GET /mesh/v1/namespaces/{namespace}/logs/{id}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTail {
    pub logs: Vec<String>,
    /// The activation has its record, and these lines are its last.
    pub ended: bool,
    /// The node at which it runs now.
    pub runs_at: Option<String>,
}

/// `GET /mesh/v1/namespaces/{namespace}/logs?service`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ServiceLog {
    pub lines: Vec<ServiceLine>,
    /// As `after`, it asks for the lines that follow these.
    pub next: String,
    /// One for each node that did not answer.
    pub errors: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServiceLine {
    /// Unix time. It rises with each line of one service at one node.
    pub time_us: u64,
    pub container: String,
    pub stderr: bool,
    pub text: String,
}

/// `GET /mesh/v1/addresses`: where the APIs of the nodes in service listen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Addresses {
    /// That of the answering node, even if it drains.
    pub own: String,
    pub others: Vec<String>,
}

/// `GET /mesh/v1/settings`: the settings that should agree among the live nodes, and don't.
#[derive(Debug, Serialize, Deserialize)]
pub struct Disagreements {
    /// The nodes, by setting and value.
    pub differing: BTreeMap<String, BTreeMap<String, Vec<String>>>,
    /// Nodes that did not answer in time.
    pub unanswered: Vec<String>,
}

impl Disagreements {
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.differing.iter().map(|(setting, values)| {
            let values = values.iter().map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")));
            format!("{setting} differs: {}", Vec::from_iter(values).join("; "))
        })
    }
}
