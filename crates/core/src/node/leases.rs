//! Leases on the slots of warm containers. Begin with `owner` and `holder`, the two sides of one lease.
//!
//! | file | subject |
//! | --- | --- |
//! | `owner` | Reserve, Run and Release of peers on own containers |
//! | `holder` | leases held at peers, answers to our requests |
//! | `releases` | how held leases shrink and end |
//! | `reserve` | which peer to ask for a slot, and backoff after a denial |
//! | `requests` | how requests to peers are opened and closed |
//! | `waiting` | the line of peers that wait here for a slot |

mod holder;
pub(super) mod owner;
mod releases;
mod requests;
pub(super) mod reserve;
pub(super) mod waiting;
