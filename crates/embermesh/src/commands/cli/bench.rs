//! The options of `embermesh bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use embermesh_node::config::ByteSize;
use serde::Serialize;

use super::values;

#[derive(Debug, Clone, Args)]
pub(crate) struct BenchArgs {
    /// What to measure
    #[arg(value_enum, ignore_case = true, default_value_t = Scenario::Noop)]
    pub(crate) scenario: Scenario,

    /// How long each row is measured [default: 3s; for `pressure` 20s, for `tenants` 5s]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) duration: Option<Duration>,

    /// Connections, up to 500; a row for each [default: the scenario's]
    #[arg(long, value_name = "N,…", value_delimiter = ',', value_parser = value_parser!(u32).range(1..=500))]
    pub(crate) connections: Vec<u32>,

    /// Functions that are called in turn, up to 2000; a row for each [default: the scenario's]
    #[arg(long, value_name = "N,…", value_delimiter = ',', value_parser = value_parser!(u32).range(1..=2000))]
    pub(crate) functions: Vec<u32>,

    /// Open loop: begin so many calls a second, and count the wait for a connection as latency [default: closed loop]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,

    /// For `pressure`: agents, up to 10 [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10))]
    pub(crate) nodes: Option<u32>,

    /// For `pressure`: each agent's memory for containers [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = str::parse::<ByteSize>)]
    pub(crate) memory: Option<ByteSize>,

    /// Print the figures as one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Scenario {
    /// A function that does nothing, at 1 and 64 connections
    Noop,
    /// A function that waits 175 ms, at 100 connections
    Async,
    /// 1, 10, 100 and 1,000 functions that wait 20 ms, at 500 connections
    Tps,
    /// Calls that are on disk before their 202, at 64 connections
    Durable,
    /// 202s with one copy and with two, on three agents, at 1 and 64 connections
    Copies,
    /// 1 and 16 functions at a peer, at 64 connections
    Lease,
    /// Single calls: local, on a held lease, on a new lease, cold
    Reuse,
    /// 60 Python functions on three agents of 1 GiB, called with a skew at random nodes, 20 times a second
    Pressure,
    /// A quiet namespace beside floods of a limited one; warm calls with limits, and in 100 namespaces
    Tenants,
    /// First calls of 50 Python and Node.js functions: singly, at once, and at once again after --duration
    First,
    /// Python and Node.js functions that do nothing, at 1 and 64 connections
    Interpreters,
}
