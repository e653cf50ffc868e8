//! HTTP/1.1 for the warm path: the node's API server, its client to containers, and the server in a container.
//!
//! `httparse` parses heads and chunk sizes; this crate frames messages as RFC 9112 says. The task that uses a
//! connection drives it, so a small message costs one read or one write and wakes no other task.
//! To a container or a peer, a connection can go on to carry many runs at once ([`multiplex`]), or one command ([`exec`]).

pub mod client;
pub mod exec;
mod framing;
mod headers;
pub mod multiplex;
mod response;
pub mod server;
pub mod turn;
mod unix;
mod wire;

pub use framing::BodyError;
pub use headers::Headers;
pub use response::{Content, Response, TakeOver};
pub use unix::UnixSocket;
pub use wire::Stream;
