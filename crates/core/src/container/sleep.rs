//! How much of a container is in swap. A sleeper is a paused container whose memory has been paged out.

use crate::aside::Aside;
use crate::time::{Micros, Time};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Stage {
    /// It runs, or its present pause has not been paged out.
    #[default]
    Awake,
    PagingOut,
    Asleep,
    /// The engine could not page it out, and is not asked again during this pause.
    Sleepless,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Sleep {
    pub stage: Stage,
    /// What counts against the node's swap. The pages that a wake leaves untouched stay there.
    pub swap_mb: u64,
    /// When the engine was asked to page it out, and its charge then. The call may outlast the pause.
    pub(crate) call: Option<(Time, u64)>,
    /// A wake has its turn until then, or until a run has ended.
    pub(crate) turn_until: Option<Time>,
    /// From a wake to the end of the next run: how long the resume has taken.
    pub(crate) resume_us: Aside<Option<Micros>>,
    /// From then to the next pause: how long the resume has taken, and how much longer than usual the run.
    pub(crate) wake_us: Aside<Option<(Micros, Micros)>>,
    /// How long the last run took that did not follow a wake.
    pub(crate) usual_run_us: Aside<Micros>,
}
