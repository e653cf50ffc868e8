//! How and why a container is removed.

use crate::container::Cause;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Removal {
    /// A stop or a forced drain has passed its deadline, so the end of the container's runs is no crash of their action.
    pub kills_runs: bool,
    /// Its whole limit is charged, or it has a volume or a stop timeout, so a paused service may run until it has exited.
    pub may_thaw: bool,
    pub cause: EndCause,
}

/// Why a container ends, in the words of its service's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, thiserror::Error)]
pub enum EndCause {
    #[error("it was idle")]
    Idle,
    #[error("it was evicted, because its node needed the memory")]
    Evicted,
    #[error("its namespace was at a limit, and needed its place")]
    Limit,
    #[error("an operator removed it")]
    Operator,
    #[error("its node was drained or stopped")]
    Drained,
    #[error("another version serves now")]
    Outdated,
    #[error("it moves to a node that has fewer instances or services, or that it prefers")]
    Spread,
    #[error("its volume is moved or filled")]
    VolumeNeeded,
    #[error("its service was deleted, or not deployed")]
    Deleted,
    #[error("one of its secrets has changed")]
    SecretChanged,
    #[error("a variable of its package has changed")]
    VariablesChanged,
    #[error("it lost its permit under a limit, or its place on this node")]
    Revoked,
    #[error("another container has the service's database, which is in no volume")]
    Duplicate,
    #[error("its release command is done")]
    Released,
    /// The driver usually knows more.
    #[default]
    #[error("it could not be paused, resumed or reached; its node's log says why")]
    Broken,
}

impl From<Cause> for EndCause {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Idle => Self::Idle,
            Cause::Memory | Cause::Demand | Cause::Offer => Self::Evicted,
            Cause::Limit => Self::Limit,
            Cause::Operator | Cause::Force => Self::Operator,
            Cause::Drain => Self::Drained,
        }
    }
}
