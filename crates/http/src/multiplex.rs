//! Concurrent runs on one connection, so that runs which are ready together share a write and a read. An agent calls its
//! containers in this way, and the owners of its leases.
//!
//! The caller offers this with [`HEADER`] on a `POST`. If the response repeats the header, both sides send frames from
//! then on. The caller's frames are runs, and the server answers each with a frame of the same id, in any order.
//!
//! | bytes | field, little-endian |
//! | --- | --- |
//! | 4 | the length of the body |
//! | 4 | the id, which the caller uses again after its answer |
//! | 2 | the answer's HTTP status |
//! | 2 | the answer's flags: 1 if the run has not begun, 2 if its log lines were counted |
//! | 4 | the number of these lines |
//! | | the body of the request or the response |
//!
//! Between peers the two highest ids are no runs. The server echoes a frame with the highest, a ping. With the next lower
//! one it says goodbye: the caller sends no further run, and closes the connection when it has all answers.

mod caller;
mod link;
mod server;

use bytes::Bytes;

pub use caller::{Caller, Sent};
pub use server::{serve, serve_peer};

/// The name of the header that offers and accepts frames.
pub const HEADER: &str = "x-embermesh-multiplex";
/// Its value.
pub const VERSION: &str = "1";
/// The largest body of a run. A larger one would hold up the runs behind it.
pub const MAX_RUN_BYTES: usize = 16 << 10;
/// The largest body of any frame. A larger answer is cut to this size, which is over an agent's limit too.
const MAX_BODY_BYTES: usize = 48 << 20;
/// The most unanswered runs on a connection.
const MAX_RUNS: usize = 1024;
const PING: u32 = u32::MAX;
const GOODBYE: u32 = u32::MAX - 1;

/// What the response to `POST /run` would say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub log_lines: Option<u32>,
    /// The run was refused before the action's code was called.
    pub not_begun: bool,
    pub body: Bytes,
}
