//! What this node knows of its peers and tells them, and how it leaves.
//!
//! | file | subject |
//! | --- | --- |
//! | `peers` | membership, and what peers advertise |
//! | `absences` | requests that wait for a peer's next agent |
//! | `adverts` | what this node advertises, and in which gossip slot |
//! | `fitness` | the roles that a sick node loses |
//! | `drain`, `draining` | the state and the rules of a drain, and how the node carries them out |
//! | `successors` | containers that serve through a drain until they are replaced |

mod absences;
mod adverts;
pub(super) mod drain;
mod draining;
mod fitness;
mod peers;
pub(super) mod successors;
