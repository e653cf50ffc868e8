//! What a run measured, in all and over time. docs/reference/chaos.md defines the figures.

pub(crate) mod names;

use std::ops::Range;

use embermesh_core::container::Lifecycle;
use embermesh_core::history::{Fact, Record};
use embermesh_core::output::IntentEnd;
use serde::{Deserialize, Serialize};

use crate::evidence::{Evidence, Outcome, Request};
use crate::lanes::{self, Lane, Stretch, Way};
use crate::load::BALLAST;

const MOST_INTERVALS: u64 = 120;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Figures {
    pub totals: Vec<Figure>,
    pub series: Vec<Interval>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Figure {
    pub name: String,
    /// `None` if there was nothing to measure.
    pub value: Option<f64>,
}

/// The calls and runs that began in one part of the run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Interval {
    pub from_ms: u64,
    pub to_ms: u64,
    pub local: usize,
    pub leased: usize,
    pub resumed: usize,
    pub cold: usize,
    pub refused: usize,
    pub failed: usize,
    pub p50_ms: Option<f64>,
    pub p90_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub memory_mb: f64,
    pub vetoed_memory_mb: f64,
}

impl Figures {
    pub(crate) fn of(evidence: &Evidence, records: &[(u64, Record)], all: &[Lane]) -> Self {
        let lanes: Vec<_> = all.iter().filter(|lane| !lane.action.name().starts_with(BALLAST)).collect();
        let (run, end) = (&evidence.run, evidence.run.calls_ended_ms + 1);
        let (whole, planned) =
            (interval(evidence, &lanes, 0..end), interval(evidence, &lanes, 0..evidence.scenario.duration.as_ms()));
        let runs = whole.local + whole.leased + whole.resumed + whole.cold;
        let (count, share) = (|n: usize| Some(n as f64), |n: usize| (runs > 0).then(|| n as f64 / runs as f64));
        let leases = || lanes.iter().flat_map(|lane| lane.leases.values()).map(|lease| &lease.of);
        let rounds = |is_such: fn(&IntentEnd) -> bool| {
            count(
                lanes
                    .iter()
                    .flat_map(|lane| &lane.rounds)
                    .filter(|round| round.of.end.as_ref().is_some_and(is_such))
                    .count(),
            )
        };
        let entered =
            |state| count(lanes.iter().flat_map(|lane| &lane.states).filter(|stretch| stretch.of == state).count());
        let facts = |is_such: fn(&Fact) -> bool| {
            count(records.iter().filter(|(us, record)| evidence.ms_at(*us) >= 0.0 && is_such(&record.what)).count())
        };
        let waits: Vec<_> =
            evidence.calls().filter_map(|call| Some((latency(call)? - call.ms as f64).max(0.0))).collect();
        let totals = [
            ("cold_starts", entered(Lifecycle::Initializing)),
            (
                "heal_ms",
                run.healed_ms
                    .filter(|_| !evidence.scenario.faults.is_empty())
                    .map(|at| at.saturating_sub(run.faults_ended_ms) as f64),
            ),
            ("resumes", entered(Lifecycle::Resuming)),
            ("page_outs", facts(|fact| matches!(fact, Fact::PagedOut { .. }))),
            ("calls", count(evidence.calls().count())),
            ("failed_calls", count(evidence.calls().count() - evidence.successes() as usize)),
            ("p50_ms", whole.p50_ms),
            ("p90_ms", whole.p90_ms),
            ("p99_ms", whole.p99_ms),
            ("mean_wait_ms", (!waits.is_empty()).then(|| waits.iter().sum::<f64>() / waits.len() as f64)),
            ("local_share", share(whole.local)),
            ("leased_share", share(whole.leased)),
            ("resumed_share", share(whole.resumed)),
            ("cold_share", share(whole.cold)),
            ("leases_granted", count(leases().count())),
            ("leases_denied", facts(|fact| matches!(fact, Fact::Denied { .. }))),
            ("leases_recalled", count(leases().filter(|lease| lease.is_recalled).count())),
            ("leases_expired", count(leases().filter(|lease| lease.has_expired).count())),
            ("intents_committed", rounds(|end| *end == IntentEnd::Committed)),
            ("intents_vetoed", rounds(|end| matches!(end, IntentEnd::Vetoed { .. }))),
            ("intents_used", rounds(|end| *end == IntentEnd::Used)),
            ("intents_late", rounds(|end| *end == IntentEnd::Late)),
            ("vetoes_not_counted", facts(|fact| matches!(fact, Fact::Veto { counted: false, .. }))),
            ("memory_mb", Some(planned.memory_mb)),
            ("vetoed_memory_mb", Some(planned.vetoed_memory_mb)),
            ("lost_warmth", count(lanes::lost_warmth(all).len())),
            ("lost_202s", count(evidence.lost_202s().len())),
            ("messages_hit", facts(|fact| matches!(fact, Fact::Injected { peer: Some(_), .. }))),
        ];
        let step = end.div_ceil(MOST_INTERVALS).next_multiple_of(500);
        Self {
            totals: totals.map(|(name, value)| Figure { name: name.to_owned(), value: value.map(rounded) }).into(),
            series: (0..end)
                .step_by(step as usize)
                .map(|from| interval(evidence, &lanes, from..end.min(from + step)))
                .collect(),
        }
    }

    pub fn get(&self, name: &str) -> Option<f64> {
        self.totals.iter().find(|figure| figure.name == name)?.value
    }
}

/// A figure with about three digits.
pub fn short(value: Option<f64>) -> String {
    let Some(value) = value else { return "-".to_owned() };
    let scale = [(100.0, 1.0), (10.0, 10.0), (1.0, 100.0)]
        .iter()
        .find(|(least, _)| value >= *least)
        .map_or(1000.0, |(_, scale)| *scale);
    ((value * scale).round() / scale).to_string()
}

/// By the nearest rank.
pub(crate) fn percentile(sorted: &[f64], percent: usize) -> Option<f64> {
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied()
}

fn interval(evidence: &Evidence, lanes: &[&Lane], ms: Range<u64>) -> Interval {
    let calls: Vec<_> = evidence.calls().filter(|call| ms.contains(&call.from_ms)).collect();
    let ended = |outcomes: [Outcome; 2]| calls.iter().filter(|call| outcomes.contains(&call.outcome)).count();
    let mut latencies: Vec<_> = calls.iter().filter_map(|call| latency(call)).collect();
    latencies.sort_by(f64::total_cmp);
    let (from, to) = (ms.start as f64, ms.end as f64);
    let runs = |way| {
        lanes.iter().flat_map(|lane| &lane.runs).filter(|(at, own)| *own == way && (from..to).contains(at)).count()
    };
    let add = |sum, mb: &Stretch<u64>| sum + mb.of as f64 * (mb.to.min(to) - mb.from.max(from)).max(0.0) / (to - from);
    let refused = ended([Outcome::Refused, Outcome::Unreached]);
    Interval {
        from_ms: ms.start,
        to_ms: ms.end,
        local: runs(Way::Local),
        leased: runs(Way::Leased),
        resumed: runs(Way::Resumed),
        cold: runs(Way::Cold),
        refused,
        failed: calls.len() - refused - ended([Outcome::Answered, Outcome::Accepted]),
        p50_ms: percentile(&latencies, 50),
        p90_ms: percentile(&latencies, 90),
        p99_ms: percentile(&latencies, 99),
        memory_mb: rounded(lanes.iter().flat_map(|lane| &lane.charges).fold(0.0, add)),
        vetoed_memory_mb: rounded(lanes.iter().flat_map(|lane| &lane.holds).fold(0.0, add)),
    }
}

fn latency(call: &Request) -> Option<f64> {
    (call.outcome == Outcome::Answered).then(|| call.to_ms.saturating_sub(call.from_ms) as f64)
}

fn rounded(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}
