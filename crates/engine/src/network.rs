//! A container's own network. It takes no connection from outside, and one [`Rule`] says what may leave it.
//!
//! - `rule`: what a container may reach; `host` reads the routes on which that depends.
//! - `relay`: makes the connections of the process engine's containers; `firewall` filters those of Docker's.
//! - `warden`: hands out sockets of the network; `door` is the agent's side of that.
//! - `gateway`: the way into and out of the network of a stack's members.
//! - `listeners`: the listening sockets of a network.
//! - `visitor`: the address from which requests reach a server.
//! - `siblings`: where a container calls the services of its namespace; `internal` is the same for its TCP services.
//! - `buffers`: how much may wait for a slow reader.
//! - `netlink`, `nftables`, `interfaces`: the kernel's interfaces, so that neither the host nor an image needs a tool.

pub mod buffers;
pub(crate) mod door;
pub(crate) mod firewall;
pub(crate) mod gateway;
mod host;
mod interfaces;
pub mod internal;
pub(crate) mod listeners;
mod netlink;
mod nftables;
pub(crate) mod relay;
mod rule;
pub mod siblings;
pub(crate) mod visitor;
pub mod warden;

pub use rule::Rule;
