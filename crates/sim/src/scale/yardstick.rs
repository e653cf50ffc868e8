//! Judges the seconds that callers wait for functions that are slow to start: in a mesh of three nodes, and in what a
//! user would run instead with the same memory.

use std::fmt::Write as _;
use std::ops::Range;

use embermesh_core::Micros;
use embermesh_core::time::SECOND;

pub use super::script::Part;
use super::script::Script;
use super::stats::quantile;
use super::{Load, Report, Setting, Sharing, run_all};

const NODES: usize = 3;
const SET_UPS: [(&str, Sharing, bool); 5] = [
    ("mesh", Sharing::Mesh, true),
    ("without vetoes", Sharing::Mesh, false),
    ("hash", Sharing::Hash, true),
    ("round robin", Sharing::Nothing, true),
    ("one node", Sharing::PerfectPool, true),
];

/// One set-up's report for each seed.
#[derive(Debug)]
pub struct Runs(Vec<Report>);

impl Runs {
    /// The hour of Azure's trace, with a working set of that multiple of the memory that the runs leave.
    pub fn hour(sharing: Sharing, vetoes: bool, working_set: f64, seeds: Range<u64>) -> Self {
        let memory_mb = |seed| {
            let script = Script::hour(NODES, seed);
            ((script.working_set_mb() as f64 / working_set) as u64 + script.running_mb()) / NODES as u64
        };
        let setting = |seed| Setting { vetoes, ..setting(Load::Hour, sharing, memory_mb(seed), 3_600, seed) };
        Self(run_all(&Vec::from_iter(seeds.map(setting))))
    }

    /// A rush on a function that has never run, with memory to spare.
    pub fn rush(sharing: Sharing, start_us: Micros, seeds: Range<u64>) -> Self {
        Self(run_all(&Vec::from_iter(seeds.map(|seed| setting(Load::Rush { start_us }, sharing, 8_192, 90, seed)))))
    }

    /// Nodes of 832 MiB and twice that, and one of four times that which joins late. Without vetoes there are no offers.
    pub fn late_node(vetoes: bool, seeds: Range<u64>) -> Self {
        let setting = |seed| Setting { vetoes, ..setting(Load::LateNode, Sharing::Mesh, 832, 1_800, seed) };
        Self(run_all(&Vec::from_iter(seeds.map(setting))))
    }

    /// The mean over the seeds of the seconds that a part's callers, or all, waited after their function's first start.
    pub fn waited_s(&self, part: Option<Part>) -> f64 {
        self.mean(|report| waited_s(report, part))
    }

    pub fn p99_s(&self) -> f64 {
        quantile(&Vec::from_iter(self.0.iter().flat_map(|report| &report.later_waits).map(|(_, us)| *us)), 990) as f64
            / 1e6
    }

    /// The mean of each seed's longest wait.
    pub fn slowest_s(&self) -> f64 {
        self.mean(|report| report.waited_ms(1_000) / 1_000.0)
    }

    /// The share of the started containers that never ran a call.
    pub fn unused_share(&self) -> f64 {
        self.mean(|report| report.never_ran.iter().sum::<u64>() as f64) / self.started()
    }

    pub fn started(&self) -> f64 {
        self.mean(|report| report.started as f64)
    }

    /// The standard error of the difference to another set-up's waiting, seed by seed.
    fn spread_s(&self, other: &Self, part: Option<Part>) -> f64 {
        let (mean, count) = (self.waited_s(part) - other.waited_s(part), self.0.len() as f64);
        let squares = self.0.iter().zip(&other.0).map(|(a, b)| (waited_s(a, part) - waited_s(b, part) - mean).powi(2));
        (squares.sum::<f64>() / count / (count - 1.0).max(1.0)).sqrt()
    }

    fn mean(&self, of: impl Fn(&Report) -> f64) -> f64 {
        self.0.iter().map(of).sum::<f64>() / self.0.len() as f64
    }
}

/// All figures, as tables in Markdown.
pub fn tables(seeds: Range<u64>) -> String {
    [hour_table(0.5, seeds.clone()), hour_table(2.0, seeds.clone()), rush_table(seeds.clone()), late_node_table(seeds)]
        .join("\n")
}

fn hour_table(working_set: f64, seeds: Range<u64>) -> String {
    let runs = SET_UPS.map(|(_, sharing, vetoes)| Runs::hour(sharing, vetoes, working_set, seeds.clone()));
    let names = SET_UPS.map(|(name, ..)| name).join(" | ");
    let mut table = format!("| working set {working_set} × memory | {names} |\n| --- |{}\n", " ---: |".repeat(5));
    let mut row = |title: &str, cell: &dyn Fn(&Runs) -> String| {
        let _ = writeln!(table, "| {title} | {} |", runs.each_ref().map(cell).join(" | "));
    };
    let parts = [("clients", Part::Trace), ("ticks", Part::Ticks), ("rush", Part::Rush), ("restart", Part::Restart)];
    for (title, part) in parts.map(|(title, part)| (title, Some(part))).into_iter().chain([("all", None)]) {
        row(&format!("{title}: waiting in s"), &|of| match of.spread_s(&runs[0], part) {
            0.0 => format!("{:.0}", of.waited_s(part)),
            spread => format!("{:.0} ± {spread:.0}", of.waited_s(part)),
        });
    }
    row("p99 in s", &|of| format!("{:.1}", of.p99_s()));
    row("starts", &|of| format!("{:.0}", of.started()));
    row("of them never run", &|of| format!("{:.1} %", 100.0 * of.unused_share()));
    row("never run, and started outside drains", &|of| {
        format!("{:.1} %", 100.0 * of.mean(|report| report.never_ran[0] as f64) / of.started())
    });
    row("calls refused", &|of| format!("{:.1}", of.mean(|report| report.refused as f64)));
    row("vetoes", &|of| format!("{:.0}", of.mean(|report| report.vetoes as f64)));
    row("of them followed by a call", &|of| format!("{:.0}", of.mean(|report| report.vetoes_followed as f64)));
    table
}

fn rush_table(seeds: Range<u64>) -> String {
    let mut table = "| a rush's start | longest wait in s: mesh, one node | starts: mesh, one node | never run |\n\
                     | ---: | ---: | ---: | ---: |\n"
        .to_owned();
    for seconds in [2, 20] {
        let [mesh, one] =
            [Sharing::Mesh, Sharing::PerfectPool].map(|on| Runs::rush(on, seconds * SECOND, seeds.clone()));
        let both = |of: fn(&Runs) -> f64| format!("{:.1}, {:.1}", of(&mesh), of(&one));
        let unused = 100.0 * mesh.unused_share();
        let _ =
            writeln!(table, "| {seconds} s | {} | {} | {unused:.1} % |", both(Runs::slowest_s), both(Runs::started));
    }
    table
}

fn late_node_table(seeds: Range<u64>) -> String {
    let mut table = "| a node joins late | waiting in s | of that after the join | starts | never run |\n\
                     | --- | ---: | ---: | ---: | ---: |\n"
        .to_owned();
    for (title, vetoes) in [("with offers", true), ("without", false)] {
        let runs = Runs::late_node(vetoes, seeds.clone());
        let [all, joined] = [None, Some(Part::Joined)].map(|part| runs.waited_s(part));
        let unused = 100.0 * runs.unused_share();
        let _ = writeln!(table, "| {title} | {all:.0} | {joined:.0} | {:.0} | {unused:.1} % |", runs.started());
    }
    table
}

fn setting(load: Load, sharing: Sharing, memory_mb: u64, seconds: u64, seed: u64) -> Setting {
    let memory_mb = Some(memory_mb);
    Setting {
        load,
        sharing,
        memory_mb,
        charges_use: true,
        packs_gossip: false,
        warm_up_s: 0,
        seconds,
        ..Setting::new(NODES, 0, seed)
    }
}

fn waited_s(report: &Report, part: Option<Part>) -> f64 {
    let waits = report.later_waits.iter().filter(|(of, _)| part.is_none_or(|part| part == *of));
    waits.map(|(_, us)| us).sum::<u64>() as f64 / 1e6
}
