//! What this node knows of its peers and tells them, and how it leaves.
//!
//! | file | subject |
//! | --- | --- |
//! | `peers` | membership, and what peers advertise |
//! | `absences` | requests that wait for a peer's next agent |
//! | `adverts` | what this node advertises, and in which gossip slot |
//! | `fitness` | the roles that a sick node loses |
//! | `drain`, `draining` | the state and the rules of a drain, and how the node carries them out |
//! | `successions`, `successors` | containers that serve until they are replaced, and the rounds for that |
//! | `offers` | which containers are offered to which peers, and which offers are taken |

pub(super) mod absences;
mod adverts;
pub(super) mod drain;
mod draining;
mod fitness;
pub(super) mod offers;
mod peers;
pub(super) mod successions;
mod successors;
