//! What servers need beyond functions.
//!
//! | file | subject |
//! | --- | --- |
//! | `streams` | runs of services that last, and when they are cut |
//! | `wakes` | when a paused service runs without a request |
//! | `revivals` | when a service starts without one |
//! | `workers` | services whose instances all run |
//! | `visitors` | requests for the container that has their session |
//! | `pacing` | how many of a container's slots are open |
//! | `overflow` | who gets the closed ones |
//! | `healing` | containers of services that fail or hang |
//! | `outages` | services that no node can serve just now |
//! | `singles` | services that must never run twice |
//! | `local_data` | containers with a database file outside a volume |

pub(super) mod healing;
mod local_data;
pub(super) mod outages;
pub(super) mod overflow;
mod pacing;
pub(super) mod revivals;
pub(super) mod singles;
pub(super) mod streams;
mod visitors;
mod wakes;
pub(super) mod workers;
