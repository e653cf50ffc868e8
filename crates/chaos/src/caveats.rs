//! What a reader must know to weigh a run's verdicts and figures.

use serde::{Deserialize, Serialize};

use crate::checks::Check;
use crate::evidence::{Evidence, Stage};
use crate::fault::Kind;
use crate::host::Sample;
use crate::timeline::seconds;

/// Without a stall, a host that was overloaded for less than one part in so many of the run is not worth a caveat.
const OVERLOADED_ONE_IN: u64 = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caveat {
    pub cause: Cause,
    pub says: String,
    /// The promises that the protocol does not make in such a run.
    pub suspends: Vec<String>,
    /// A violation before this time of the run has another cause.
    pub from_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Assumptions,
    Overload,
}

impl Cause {
    pub fn title(self) -> &'static str {
        match self {
            Self::Assumptions => "The scenario left the protocol's assumptions",
            Self::Overload => "The host was overloaded",
        }
    }
}

impl Caveat {
    pub fn explains(&self, check: &Check) -> bool {
        self.suspends.contains(&check.name) && check.at_ms.is_none_or(|at_ms| at_ms >= self.from_ms as f64)
    }

    fn outside(says: String, suspends: &[&str]) -> Self {
        let suspends = suspends.iter().map(|name| (*name).to_owned()).collect();
        Self { cause: Cause::Assumptions, says, suspends, from_ms: 0 }
    }
}

/// `lost_warmth` counts the rounds that committed although a peer had sent a veto.
pub(crate) fn of(evidence: &Evidence, lost_warmth: usize) -> Vec<Caveat> {
    let host = evidence.host_during_calls();
    let all = [clocks(evidence), folders(evidence), vetoes(evidence, lost_warmth), split(evidence), overload(host)];
    all.into_iter().flatten().collect()
}

fn clocks(Evidence { scenario, run, faults, .. }: &Evidence) -> Option<Caveat> {
    let bound_ppm = (scenario.agent_config().ok()?.protocol.clock_rate_bound * 1e6).round() as u64;
    let drifts = scenario.faults.iter().filter_map(|fault| Some((fault, fault.ppm?)));
    let beyond = Vec::from_iter(drifts.filter(|(_, ppm)| ppm.unsigned_abs() > bound_ppm).map(|(fault, ppm)| {
        let (percent, way) = (ppm.unsigned_abs() as f64 / 1e4, if ppm < 0 { "slow" } else { "fast" });
        format!("The clock of {} ran {percent} % {way} from {} to {}.", fault.nodes.join(", "), fault.at, fault.ends())
    }));
    let unless = if run.stage == Stage::RunningMesh { ", unless the running mesh sets another" } else { "" };
    let says = format!(
        "{} Leases and permits assume clocks within `clock_rate_bound`, which is {} %{unless}.",
        beyond.join(" "),
        bound_ppm as f64 / 1e4
    );
    let suspends = ["L1b_beliefs_within_slots", "L3_holder_stops_before_owner_frees", "P1_containers_within_limits"];
    let made = faults.iter().filter(|fault| fault.kind == Kind::Clock && fault.failed.is_none());
    let from_ms = made.map(|fault| fault.from_ms).min()?;
    (!beyond.is_empty()).then(|| Caveat { from_ms, ..Caveat::outside(says, &suspends) })
}

fn folders(evidence: &Evidence) -> Option<Caveat> {
    evidence.has_lost_every_copy().then(|| {
        let says = "A data folder was lost that may have had the only copy of a 202. A 202 holds only while a copy \
                    survives, and two copies bear one failure at a time.";
        Caveat::outside(says.to_owned(), &["202s are kept"])
    })
}

fn vetoes(Evidence { scenario, .. }: &Evidence, lost_warmth: usize) -> Option<Caveat> {
    let window_ms = scenario.agent_config().ok()?.protocol.window.as_millis();
    let says = format!(
        "In {lost_warmth} of the rounds a veto was sent and not counted. A veto counts only within the round's window of \
         {window_ms} ms; a later one costs warmth, never safety."
    );
    (lost_warmth > 0 && !scenario.faults.is_empty()).then(|| Caveat::outside(says, &["warmth is kept"]))
}

fn split(Evidence { scenario, faults, .. }: &Evidence) -> Option<Caveat> {
    let work = &scenario.workload;
    let has_limits = !work.limits.is_empty() || work.actions.iter().any(|action| action.instances.is_some());
    let is_split = faults.iter().any(|fault| fault.kind == Kind::Partition && !fault.nodes.is_empty());
    let says =
        "Links between live nodes were cut. Each side may then reach a limit by itself, and the verdicts allow that.";
    (has_limits && is_split).then(|| Caveat::outside(says.to_owned(), &[]))
}

fn overload(host: &[Sample]) -> Option<Caveat> {
    let all_ms = host.last()?.to_ms;
    let overloaded_ms: u64 =
        host.iter().filter(|it| it.is_overloaded()).map(|it| it.to_ms.saturating_sub(it.from_ms)).sum();
    let stall_ms = host.iter().filter(|it| it.has_stall()).map(|it| it.late_ms).max();
    let stall = stall_ms.map(|ms| format!(", and one of the run's timers was {ms} ms late")).unwrap_or_default();
    let says = format!(
        "For {} of {}, processes had to wait to run{stall}. Latencies, failed calls and missed deadlines may be the \
         host's doing: repeat the run on an idle host, with a lower `workload.rate`, or with `--simulate`.",
        seconds(overloaded_ms),
        seconds(all_ms)
    );
    let caveat = Caveat { cause: Cause::Overload, says, suspends: Vec::new(), from_ms: 0 };
    (stall_ms.is_some() || overloaded_ms * OVERLOADED_ONE_IN >= all_ms).then_some(caveat)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_core::history::INVARIANTS;

    use super::*;
    use crate::evidence::InjectedFault;
    use crate::examples;
    use crate::scenario::Scenario;

    #[test]
    fn a_clock_leaves_the_assumptions_only_beyond_the_scenarios_own_bound() {
        let of_example = |name, failed| {
            let mut evidence = Evidence::before(Scenario::parse(examples::named(name).unwrap()).unwrap());
            let (nodes, says) = (Vec::new(), String::new());
            evidence.faults.push(InjectedFault {
                kind: Kind::Clock,
                nodes,
                says,
                from_ms: 500,
                to_ms: 900,
                failed,
                broken: None,
            });
            clocks(&evidence)
        };
        assert_eq!([of_example("tight-margins", None), of_example("slow-clock", Some("refused".into()))], [None, None]);
        let Caveat { says, suspends, from_ms, .. } = of_example("slow-clock", None).unwrap();
        assert_eq!(from_ms, 500);
        assert!(says.contains("n2 ran 50 % slow") && says.contains("which is 1 %"), "{says}");
        assert!(suspends.iter().all(|name| INVARIANTS.iter().any(|invariant| invariant.name == name)));
    }

    #[test]
    fn a_host_is_overloaded_by_one_stall_or_by_a_tenth_of_the_run() {
        let with = |busy_s: u64, late_ms: u64| {
            let sample = |s: u64| Sample {
                from_ms: s * 1000,
                to_ms: s * 1000 + 1000,
                waited: Some(if s < busy_s { 0.9 } else { 0.1 }),
                late_ms: if s == 0 { late_ms } else { 1 },
            };
            overload(&Vec::from_iter((0..30).map(sample))).map(|caveat| caveat.says)
        };
        assert_eq!([with(2, 40), overload(&[]).map(|caveat| caveat.says)], [None, None]);
        assert!(with(3, 40).unwrap().contains("For 3s of 30s"));
        assert!(with(0, 700).unwrap().contains("700 ms late"));
    }
}
