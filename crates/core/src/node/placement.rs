//! How many containers an action gets, and at which nodes.
//!
//! | file | subject |
//! | --- | --- |
//! | `placing` | actions that may not run here, or nowhere |
//! | `prices` | how prices are measured, and passed between nodes |
//! | `home` | notices against herds of cold starts |
//! | `scaling` | the demand of all nodes, summed at an action's home |
//! | `bottleneck` | whether more containers would add throughput |
//! | `processors` | what follows from a saturated host |
//! | `ahead` | starts for which no call waits at their node |
//! | `forecast` | calls whose time is known |
//! | `min_warm` | containers that are started ahead and kept |

pub(super) mod ahead;
pub(super) mod bottleneck;
pub(super) mod forecast;
pub(super) mod home;
pub(super) mod min_warm;
mod placing;
mod prices;
mod processors;
mod scaling;
