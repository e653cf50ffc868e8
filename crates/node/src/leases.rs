//! Leases, intents and vetoes on their way between nodes. The core decides, and this module sends and answers.
//!
//! Messages travel by gRPC. Runs on held leases have a faster way, as frames (`run_server`).

pub(crate) mod faults;
mod holder;
mod large_results;
mod notices;
pub(crate) mod owner;
pub(crate) mod recover_run;
mod run_server;
mod runs_for_peers;

use std::sync::Arc;

use self::faults::MessageFaults;
pub(crate) use self::holder::{owner_answers, run_patience};
use self::large_results::LargeResults;
use self::runs_for_peers::RunsForPeers;
use crate::actions::Actions;
use crate::containers::Containers;
use crate::context::Context;
use crate::peers::membership::Membership;
use crate::security::trust::Keyring;

/// This node's part in leases, as a holder and as an owner.
pub(crate) struct Leases {
    pub(crate) runs_for_peers: RunsForPeers,
    pub(crate) large_results: LargeResults,
    pub(crate) membership: Arc<Membership>,
    pub(crate) actions: Arc<Actions>,
    pub(crate) containers: Arc<Containers>,
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) faults: Option<Arc<MessageFaults>>,
    pub(crate) context: Arc<Context>,
}
