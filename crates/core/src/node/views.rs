//! Views answer the questions that the rules share. Each borrows the parts that it needs, changes nothing, and never
//! sees the `Node`.
//!
//! | view | answers |
//! | --- | --- |
//! | [`Costs`] | how long a start, a resume, a wake or a run takes |
//! | [`Hosts`] | which nodes may run an action, and which suit it best |
//! | [`Memory`] | what can be freed here, when, and at whose cost |

mod costs;
mod hosts;
mod memory;

pub(super) use costs::{Costs, overdue_after};
pub(super) use hosts::{HostRank, Hosts, LONGEST_FETCH_US, bundle_key};
pub(super) use memory::{Ahead, Holdings, Memory, Need, Survey, Usage, Victim};
