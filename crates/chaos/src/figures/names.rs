//! The figures as the pages name and order them. Files and terminals use the keys.

use super::short;

pub(crate) struct Name {
    pub(crate) key: &'static str,
    pub(crate) words: &'static str,
}

const fn name(key: &'static str, words: &'static str) -> Name {
    Name { key, words }
}

/// What matters most comes first.
pub(crate) const GROUPS: [(&str, &[Name]); 4] = [
    (
        "What callers saw",
        &[
            name("failed_calls", "Calls that did not succeed"),
            name("lost_202s", "Accepted calls lost"),
            name("heal_ms", "Time to heal"),
            name("p99_ms", "Latency, p99"),
            name("p90_ms", "Latency, p90"),
            name("p50_ms", "Latency, median"),
            name("mean_wait_ms", "Mean wait beyond the run time"),
            name("calls", "Calls made"),
        ],
    ),
    (
        "Containers",
        &[
            name("cold_starts", "Cold starts"),
            name("memory_mb", "Mean memory charged"),
            name("resumes", "Resumes"),
            name("page_outs", "Containers that fell asleep"),
            name("cold_share", "Runs after a cold start"),
            name("resumed_share", "Runs after a resume"),
            name("leased_share", "Runs in a peer's warm container"),
            name("local_share", "Runs in a local warm container"),
        ],
    ),
    (
        "Leases and messages",
        &[
            name("leases_granted", "Leases granted"),
            name("leases_denied", "Leases denied"),
            name("leases_recalled", "Leases recalled"),
            name("leases_expired", "Leases that expired"),
            name("messages_hit", "Messages that a fault hit"),
        ],
    ),
    (
        "Intents and vetoes",
        &[
            name("intents_committed", "Intents carried out"),
            name("intents_vetoed", "Intents vetoed"),
            name("intents_used", "Intents cancelled by a use"),
            name("intents_late", "Intents closed too late"),
            name("vetoes_not_counted", "Vetoes not counted"),
            name("lost_warmth", "Intents that a veto missed"),
            name("vetoed_memory_mb", "Mean charge kept by vetoes"),
        ],
    ),
];

impl Name {
    pub(crate) fn all() -> impl Iterator<Item = &'static Self> {
        GROUPS.into_iter().flat_map(|(_, names)| names)
    }

    /// A value with the unit that the key ends in.
    pub(crate) fn amount(&self, value: Option<f64>) -> String {
        match (value, self.key.rsplit('_').next()) {
            (Some(share), Some("share")) => format!("{} %", short(Some(100.0 * share))),
            (Some(_), Some("ms")) => format!("{} ms", short(value)),
            (Some(_), Some("mb")) => format!("{} MB", short(value)),
            _ => short(value),
        }
    }
}

#[test]
fn each_figure_has_a_name() {
    use crate::evidence::Evidence;
    use crate::scenario::{Scenario, Span};

    let figures = super::Figures::of(&Evidence::before(Scenario::calm(Span::ms(1), 0)), &[], &[]);
    let [mut measured, mut named] = [
        Vec::from_iter(figures.totals.iter().map(|figure| figure.name.as_str())),
        Vec::from_iter(Name::all().map(|name| name.key)),
    ];
    measured.sort_unstable();
    named.sort_unstable();
    assert_eq!(measured, named);
}
