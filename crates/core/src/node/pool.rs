//! The rules of the `ContainerPool`: how own containers start, are charged, and make room.
//!
//! | file | subject |
//! | --- | --- |
//! | `starts` | how a start begins |
//! | `engine` | own containers coming up, pausing, ending |
//! | `adopt` | containers that survived from an earlier epoch |
//! | `cells` | containers that are started ahead of their code |
//! | `bundles` | starts that wait for large code |
//! | `stale_starts` | starts that are out of date |
//! | `permits` | own containers within the limits of the whole mesh |
//! | `claims` | starts and resumes that wait for memory or the engine |
//! | `planning` | the outlook of each claim |
//! | `memory` | what containers are charged |
//! | `growth` | allowances of running containers, and their stalls |
//! | `reclaim` | how room is made by pauses and removals |
//! | `sleep` | what the kernel has paged out, and how much more it can |
//! | `page_outs`, `protection` | which pages go to the swap first, and which last |
//! | `turns` | busy containers that give way to a claim |

mod adopt;
mod bundles;
mod cells;
mod claims;
pub(super) mod engine;
mod growth;
mod memory;
pub(super) mod page_outs;
pub(super) mod permits;
mod planning;
mod protection;
mod reclaim;
pub(super) mod sleep;
mod stale_starts;
mod starts;
mod turns;
