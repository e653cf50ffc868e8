//! The Embermesh protocol: leases on slots of warm containers, intents to pause or remove them, and where
//! an activation runs. One state machine without I/O, clock or randomness.
//!
//! Read these five files first:
//!
//! 1. `parts/pool.rs` has the `ContainerPool`: a node's own containers, and their memory.
//! 2. `node/leases/owner.rs` shows how an owner grants a lease, and accepts runs on it.
//! 3. `node/leases/holder.rs` shows how a peer uses that lease, and when it stops.
//! 4. `node/intents.rs` shows how an owner announces a pause or a removal, and commits it.
//! 5. `node/intents/vetoes.rs` shows when a peer objects.
//!
//! One entrance, one exit: [`Node::handle`] takes what happened and pushes what is to be done, and
//! [`Node::next_deadline`] tells when to come back at the latest. Whoever drives it (the agent, a simulation,
//! a model checker) carries the outputs out and reports each result as a further input, so that nothing is
//! ever decided on what was true before a wait.
//!
//! # A driver's duties
//!
//! `examples/two_nodes.rs` is a small driver. A whole one does this:
//!
//! 1. It validates the [`Config`], and gives each start of a node a higher [`Epoch`] than any before.
//! 2. It makes one step at a time, with a monotonic clock that keeps running while the process is stopped, and whose
//!    rate is within [`Config::clock_rate_ppm`]. At the next deadline it steps with [`Input::Tick`].
//! 3. It reports the end of each command in this table, also after a failure or a timeout. Until then the core holds the
//!    slot or the memory.
//! 4. It says that a request was never sent, or a run never started, only if that is certain. The core then runs the
//!    call elsewhere.
//! 5. It reports peers with `PeerUp`, `PeerProfile` and `PeerDown`, and regularly tells them [`node::Memory::room`] and
//!    [`Node::draining`] as `PeerFacts`. It carries the messages of the second table, which may be lost, late or repeated.
//!    But the newest value that was published in a slot or page has to reach every peer, also one that joins later, and
//!    no older value may follow it.
//! 6. It keeps each call's body until the call has its result, or `Refuse` or `Indeterminate` names it: the core may
//!    assign a call again. It keeps the result of a peer's run for a repeated request, which the core joins to the first.
//! 7. It reports calls as `InvokeRequested`, a container's crash as `ContainerDied`, and new code as `ActionChanged` or
//!    `ActionDeleted`.
//!
//! | [`Output`] | ends with the [`Input`] |
//! | --- | --- |
//! | `StartContainer` | `ContainerCreated` and then `ContainerReady`, or `ContainerFailed` |
//! | `PauseContainer`, `ResumeContainer`, `RemoveContainer` | `PauseEnded`, `ResumeEnded`, `RemoveEnded` |
//! | `RunLocal`, or an `AnswerReserve` or `AnswerRun` that accepts a run | `RunFinished` |
//! | `SendReserve` | `ReserveDenied`, `ReserveFailed`, or `ReserveGranted` and, if a call went along, `RunAnswered` |
//! | `SendRun` | `RunAnswered` |
//!
//! | [`Output`] | reaches the peer as the [`Input`] |
//! | --- | --- |
//! | `SendReserve`, `SendRun`, `SendRelease`, `SendRecall`, `SendIntent`, `SendVeto`, `SendNotice`, `SendDemand`, `SendStartAhead` | `ReserveReceived`, `RunReceived`, and so on |
//! | `AnswerReserve` | `ReserveGranted` or `ReserveDenied` |
//! | `AnswerRun` | `RunAnswered`, once the run has ended or is refused |
//! | `AnswerNotice`, `AnswerDemand` | `NoticeAnswered`, `DemandAnswered` |
//! | `PublishAdvert` | `AdvertReceived` |
//! | `PublishList`, `PublishPrices` | `ListReceived`, `PricesReceived`, with the page that the driver reads from the node |
//!
//! The rest belongs to features that a driver may leave out, such as limits, probes, trials, drains, growth, sleep and
//! stem cells. An `Event` is only for people.
//!
//! # Modules
//!
//! | room | what lives there |
//! | --- | --- |
//! | [`ids`], [`time`] | names, fences, request identity; microseconds |
//! | [`input`], [`output`] | the two halves of the interface |
//! | [`message`] | what peers say to each other about leases |
//! | [`container`] | life cycle, slots, leases and intent of one own container |
//! | [`node`] | the state of one node and its steps |
//! | [`fitness`] | which links, processors and runtimes work |
//! | [`gossiped`] | adverts and intents as gossip carries them |
//! | [`estimates`], [`price`], [`policy`] | measured figures, and the decisions that users may replace |
//! | [`history`] | what happened, as nodes tell it, and the invariants that judge it |
//! | [`service`] | the bound on streams, and when a server's readiness is checked again |
//! | [`files`] | which containers have written too much to a shared disk |
//! | [`share`] | what a full queue keeps for the namespaces that hold little of it |
//! | [`cause`] | why a call was cold or refused |
//! | [`quota`], [`placement`], [`usage`] | limits in the whole mesh; labels of nodes; who used what |
//! | [`api_keys`] | API keys and their rights |
//! | [`certificates`] | when a certificate for a service is ordered, and by which node |
//! | [`trust`] | members, tokens and replay windows of a secured mesh |
//! | [`revisions`] | which of two changes of an entity wins |
//! | [`copies`] | which nodes keep what the mesh must not lose |
//! | [`tenure`] | which nodes may run the services that must never run twice |
//! | [`volume`] | which node may start a service on its volume, when that is copied, and when it fails over |
//! | [`replication`] | which of two nodes goes on with an accepted activation |
//! | [`schedule`], [`retry`] | which ticks fire, and at which node; when a failed run is repeated |
//!
//! Payloads never enter: the core sees ids, sizes and deadlines.

pub mod api_keys;
mod aside;
mod capacity;
pub mod cause;
pub mod certificates;
pub mod config;
pub mod container;
pub mod copies;
pub mod estimates;
pub mod files;
pub mod fitness;
pub mod gossiped;
pub mod history;
pub mod ids;
pub mod input;
pub mod message;
pub mod mutations;
pub mod node;
pub mod output;
mod parts;
pub mod placement;
pub mod policy;
pub mod pressure;
pub mod price;
pub mod quota;
pub mod replication;
pub mod retry;
pub mod revisions;
pub mod schedule;
pub mod service;
pub mod share;
pub mod tenure;
pub mod time;
pub mod trust;
pub mod usage;
pub mod volume;

pub use config::Config;
pub use ids::{
    ActionHash, ActionId, ActionSpec, ActivationId, CellKind, ContainerId, Epoch, Fence, NodeId, RequestId, Revision,
    RunId, StreamId,
};
pub use input::Input;
pub use node::Node;
pub use output::Output;
pub use time::{Micros, Time};
