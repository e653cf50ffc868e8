//! The figures of a benchmark, as JSON and as a table.

use serde::Serialize;

use super::load::{Load, Measured};
use crate::commands::cli::bench::Scenario;
use crate::commands::output::table;
use crate::lab::samples::{Quantiles, Samples};

#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) scenario: Scenario,
    pub(super) rate: Option<u32>,
    pub(super) rows: Vec<Row>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pool: Option<Pool>,
}

/// What the load of `pressure` cost the mesh.
#[derive(Debug, Serialize)]
pub(super) struct Pool {
    pub(super) nodes: usize,
    /// Of each node.
    pub(super) memory_mb: u64,
    /// The functions that got a call. Each needs one cold start.
    pub(super) functions_used: usize,
    pub(super) cold_starts: u64,
    /// The failed calls that an agent refused. The others timed out, or failed in their run.
    pub(super) refused: u64,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Row {
    name: &'static str,
    functions: u32,
    connections: u32,
    calls: u64,
    failed: u64,
    first_failure: Option<String>,
    per_second: Option<f64>,
    latency_us: Quantiles,
    limit: Option<Limit>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flood: Option<Flood>,
}

/// The calls of another namespace during a row.
#[derive(Debug, Serialize)]
struct Flood {
    served: u64,
    refused: u64,
}

/// What a row can't exceed, and where that comes from.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(untagged)]
pub(super) enum Limit {
    Rate { per_second: f64, of: &'static str },
    Latency { p50_us: f64, of: &'static str },
    Tail { p99_us: f64, of: &'static str },
}

impl Row {
    pub(super) fn of_calls(name: &'static str, latencies: &Samples, limit: Option<Limit>) -> Self {
        let (calls, latency_us) = (latencies.len(), latencies.in_us());
        Self { name, functions: 1, connections: 1, calls, latency_us, limit, ..Self::default() }
    }

    pub(super) fn of_burst(name: &'static str, functions: u32, latencies: &Samples) -> Self {
        Self { functions, connections: functions, ..Self::of_calls(name, latencies, None) }
    }

    pub(super) fn of_load(
        name: &'static str,
        functions: u32,
        load: Load,
        measured: Measured,
        limit: Option<Limit>,
    ) -> Self {
        let Measured { latencies, per_second, failed, first_failure } = measured;
        let (connections, per_second) = (load.connections, Some(per_second));
        Self { functions, connections, failed, first_failure, per_second, ..Self::of_calls(name, &latencies, limit) }
    }

    pub(super) fn beside(self, flood: &Measured) -> Self {
        Self { flood: Some(Flood { served: flood.latencies.len(), refused: flood.failed }), ..self }
    }

    fn cells(&self) -> Vec<String> {
        let Quantiles { p50, p99, p999, .. } = self.latency_us;
        let limit = match self.limit {
            Some(Limit::Rate { per_second, of }) => {
                format!("{:.0} % of {per_second:.0}/s ({of})", 100.0 * self.per_second.unwrap_or(0.0) / per_second)
            }
            Some(Limit::Latency { p50_us, of }) => format!("{:.2} × {} ({of})", p50 / p50_us, time(p50_us)),
            Some(Limit::Tail { p99_us, of }) => format!("{:.2} × {} (p99 {of})", p99 / p99_us, time(p99_us)),
            None => String::new(),
        };
        let rate = self.per_second.map(|rate| format!("{rate:.0}")).unwrap_or_default();
        let (functions, connections) = (self.functions.to_string(), self.connections.to_string());
        vec![self.name.to_owned(), functions, connections, rate, time(p50), time(p99), time(p999), limit]
    }
}

impl Report {
    pub(super) fn table(&self) -> String {
        let headings = ["CALLS", "FUNCTIONS", "CONNECTIONS", "A SECOND", "P50", "P99", "P99.9", "LIMIT"];
        let failures = self.rows.iter().filter_map(|row| {
            Some(format!(
                "\n{}: {} calls failed, the first with: {}",
                row.name,
                row.failed,
                row.first_failure.as_ref()?
            ))
        });
        let floods = self.rows.iter().filter_map(|row| {
            let Flood { served, refused } = row.flood.as_ref()?;
            Some(format!("\nthe flood of {}: {served} served, {refused} refused", row.name))
        });
        let notes = self.pool.iter().map(Pool::line).chain(floods).chain(failures);
        table(&headings, self.rows.iter().map(Row::cells)) + &notes.collect::<String>()
    }
}

impl Pool {
    fn line(&self) -> String {
        let Self { nodes, memory_mb, functions_used, cold_starts, refused } = *self;
        format!(
            "\n{nodes} × {memory_mb} MB: {refused} calls refused, {cold_starts} cold starts for {functions_used} functions used ({:.2} ×)",
            cold_starts as f64 / functions_used.max(1) as f64
        )
    }
}

fn time(us: f64) -> String {
    if us < 1e3 { format!("{us:.0} µs") } else { format!("{:.1} ms", us / 1e3) }
}
