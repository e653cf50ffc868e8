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
    /// The page-out that the engine has yet to answer. It may outlast the pause.
    pub(crate) call: Option<PageOutCall>,
    /// A wake has its turn until then, or until a run has ended.
    pub(crate) turn_until: Option<Time>,
    /// From a wake to the end of the next run: how long the resume has taken.
    pub(crate) resume_us: Aside<Option<Micros>>,
    /// What a wake has cost, from the end of its run to the next pause.
    pub(crate) wake: Aside<Option<WakeSample>>,
    /// How long the last run took that did not follow a wake.
    pub(crate) usual_run_us: Aside<Micros>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PageOutCall {
    pub(crate) began: Time,
    /// The container's charge when the call began.
    pub(crate) before_mb: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct WakeSample {
    pub(crate) resume_us: Micros,
    /// How much longer than usual the run after the resume has taken.
    pub(crate) longer_us: Micros,
}
