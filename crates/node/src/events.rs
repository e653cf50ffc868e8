//! Calls that no caller makes.
//!
//! | file | job |
//! | --- | --- |
//! | `triggers` | changes rules, and fires triggers |
//! | `schedules` | changes schedules |
//! | `cron_calendar`, `cron_search`, `zones` | the times of a schedule: cron expressions, dates, time zones |
//! | `readings`, `cron_dialects` | warn of a timing that other tools read differently |
//! | `scheduler` | advances this node's cursors by its clock, and runs their ticks |
//! | `open_ticks` | follows a tick to its fate, also when its schedule changes its node |
//! | `views` | asks the mesh how schedules stand |
//! | `alarms` | OpenWhisk's alarm feeds, as schedules |

mod alarms;
mod cron_calendar;
mod cron_dialects;
mod cron_search;
mod open_ticks;
pub(crate) mod readings;
mod scheduler;
pub(crate) mod schedules;
pub(crate) mod triggers;
mod views;
mod zones;

use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_store::Journal;
use tokio_util::task::TaskTracker;

use crate::actions::registry::RegistryError;
use crate::actions::{ActionError, Actions};
use crate::activations::records::Records;
use crate::activations::replication::cursors::Cursors;
use crate::context::Context;
use crate::invoke::Invoker;
use crate::invoke::invocation::InvokeError;
use crate::peers::membership::Membership;

pub(crate) struct Events {
    pub(crate) cursors: Arc<Cursors>,
    /// Has a token for each tick that runs here, until the node with its cursor knows its fate.
    pub(crate) untold: TaskTracker,
    pub(crate) actions: Arc<Actions>,
    pub(crate) invoker: Arc<Invoker>,
    pub(crate) records: Arc<Records>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) context: Arc<Context>,
}

/// Why a trigger, a rule or a schedule can't be changed or fired.
#[derive(Debug, thiserror::Error)]
pub enum EventError {
    #[error("{0}")]
    Invalid(String),
    #[error("Only rules with existing triggers can be activated")]
    NoTrigger,
    #[error("node {0} fires this schedule: only a stopped one is moved, and `drain` hands a node's schedules over")]
    NotStopped(String),
    #[error("the schedule is stored, but not known to be on the disks that fire it: see `embermesh schedule list`")]
    Unconfirmed,
    #[error("node {0} is live and did not say whether it fires this schedule: try again in a moment")]
    Unanswered(NodeId),
    #[error(transparent)]
    Action(#[from] ActionError),
    #[error(transparent)]
    Invoke(#[from] InvokeError),
}

/// How a change is made.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Put {
    pub(crate) overwrite: bool,
    /// A backup is taken as it is, even if what it names is gone or past.
    pub(crate) is_import: bool,
}

impl From<RegistryError> for EventError {
    fn from(error: RegistryError) -> Self {
        Self::Action(error.into())
    }
}

impl Events {
    /// A peer that is live, among those that gave no answer.
    fn slow_peer(&self, was_silent: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        self.membership.peers().folders(|peer| peer.live).into_keys().find(was_silent)
    }
}
