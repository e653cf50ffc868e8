//! The verdicts by what callers, actions and the host have seen.

mod accepted;
mod backlog;
mod deadlines;
mod faults;
mod healthy;
mod limits;
mod servers;
mod singles;
mod ticks;
mod violations;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::ContainerId;
use embermesh_core::history::Fact;
use embermesh_core::ids::IntentId;

use self::deadlines::{BACKLOG, OVERLOAD};
use self::violations::Violations;
use super::Check;
use crate::counter::Acknowledgement;
use crate::counterexample::Story;
use crate::evidence::{Evidence, InjectedFault, Note, Outcome, Record, Request, Stage};
use crate::load::BALLAST;
use crate::schedule::TICK;

/// The tolerance for comparing the time of a call with the time of a fault.
const SLACK_MS: u64 = 2_000;

impl Evidence {
    pub(crate) fn checks(&self, story: &Story<'_>, lost_warmth: &[IntentId]) -> Vec<Check> {
        let runs = NotedRuns::of(&self.notes);
        let mut checks = vec![
            self.accepted_end_once(story),
            self.nothing_runs_twice(&runs, story),
            self.outcomes_are_true(&runs),
            self.within_slots(&runs),
            self.every_call_is_answered(),
            self.calls_came_when_due(),
            self.views_converge(),
            self.actions_are_served(),
            self.at_rest(),
            self.nothing_left_behind(story),
            self.agents_stay(),
            self.faults_were_made(story),
            self.expectations(),
        ];
        checks.extend(self.majority_is_needed().into_iter().chain(self.concurrency_is_held()));
        checks.extend(self.rate_is_held().into_iter().flatten());
        checks.extend(self.healthy_nodes_serve());
        checks.extend(self.broken_servers_heal(story).into_iter().flatten());
        checks.extend(self.volumes_keep_writes().into_iter().flatten());
        checks.extend(self.singles_run_once());
        checks.extend(self.warmth_is_kept(story, lost_warmth));
        checks.extend(self.accepted_are_kept(story));
        checks.extend(self.ticks_fire_once(story).into_iter().flatten());
        checks.extend(self.scenario.has_streams().then(|| self.broken_bodies_show()));
        checks.extend(self.left_out());
        checks
    }

    /// The history of a killed or crashed agent may lack its last line.
    pub(crate) fn may_have_been_killed(&self, id: &str) -> bool {
        let killed = |made: &InjectedFault| made.kind.ends_agent() && made.nodes.iter().any(|node| node == id);
        let has_failed = !self.run.agent_failures.is_empty() || !self.run.late_agents.is_empty();
        self.faults.iter().any(killed) || has_failed || self.run.stage == Stage::RunningMesh
    }

    fn by_notes(&self, violations: Violations, seen: String) -> Check {
        let why_not = self.run.stage.lacks_notes(&self.scenario);
        violations.unless(why_not.is_none(), why_not.unwrap_or_default(), seen)
    }

    fn is_noted(&self, request: &Request) -> bool {
        let mut actions = self.scenario.workload.actions.iter();
        self.run.stage.lacks_notes(&self.scenario).is_none()
            && actions.any(|action| action.name == request.action && action.is_traceable())
    }

    fn warmth_is_kept(&self, story: &Story<'_>, lost: &[IntentId]) -> Option<Check> {
        let most = self.scenario.expect.lost_warmth?;
        let mut violations = Violations::new(
            "warmth is kept",
            "no more rounds commit against a late or lost veto than the scenario allows",
        );

        if let Some(first) = lost.first().filter(|_| lost.len() as u64 > most) {
            let what = format!("lost warmth: {} rounds committed although a peer had sent a veto", lost.len());
            let mut unexcused = lost.iter().filter(|round| !self.host_delayed_veto(story, round));
            if unexcused.nth(most as usize).is_some() {
                violations.counterexample = story.of_round(first);
                violations.add(what);
            } else {
                violations.add_late(None, Some(OVERLOAD), what);
            }
        }
        let vetoes = story.judgement.records.iter().filter(|(_, record)| matches!(record.what, Fact::VetoSent { .. }));
        Some(violations.resting_on(vetoes.count(), "a veto was sent"))
    }

    /// Whether a round met an overloaded host, and no fault.
    fn host_delayed_veto(&self, story: &Story<'_>, round: &IntentId) -> bool {
        let steps = story.of_round(round);
        let [from_ms, to_ms] = [steps.first(), steps.last()].map(|step| step.map_or(0, |step| step.at_ms as u64));
        let is_calm = self.faults.iter().all(|fault| fault.to_ms < from_ms || to_ms < fault.from_ms);
        is_calm && self.overload(from_ms..to_ms).is_some()
    }

    /// A1, judged by the actions' notes.
    fn nothing_runs_twice(&self, runs: &NotedRuns<'_>, story: &Story<'_>) -> Check {
        let mut violations =
            Violations::new("A1_started_at_most_once", "no call ran twice, according to the actions' notes");
        for (n, notes) in &runs.by_call {
            if notes.len() > 1 {
                let places: Vec<String> =
                    notes.iter().map(|note| format!("{} as {}", note.container, note.activation_id)).collect();
                violations.add_of(
                    &notes[0].activation_id,
                    story,
                    format!("call {n} ran in {}", places.join(" and in ")),
                );
            }
        }
        self.by_notes(violations, format!("{} runs", runs.by_call.len()))
    }

    /// A2 and A3, judged by the actions' notes: a successful call has run, and a refused call has not.
    fn outcomes_are_true(&self, runs: &NotedRuns<'_>) -> Check {
        let mut violations = Violations::new(
            "A2_A3_outcomes_are_true",
            "a successful call ran to its end; a call that was refused or failed internally did not run",
        );
        let records: BTreeMap<&str, &Record> = self.records.iter().map(|r| (r.activation_id.as_str(), r)).collect();
        for request in &self.requests {
            let ran = runs.by_call.get(&request.n);
            let record = request.activation_id.as_deref().and_then(|id| records.get(id));
            let (must, must_not) = match request.outcome {
                Outcome::Answered => (true, false),
                Outcome::Refused | Outcome::Unreached => (false, true),
                Outcome::Accepted => match record {
                    Some(record) => (record.status == 0, record.status == 3 && !record.indeterminate),
                    None => (false, false),
                },
                Outcome::Odd => {
                    violations.add_at(request.to_ms, format!("call {}: {}", request.n, request.said));
                    continue;
                }
                _ => (false, false),
            };
            if request.outcome == Outcome::Answered
                && !request.said.is_empty()
                && Acknowledgement::parse(&request.said).is_none()
            {
                violations.add_at(request.to_ms, format!("call {}: {}", request.n, request.said));
            }
            if !self.is_noted(request) {
                continue;
            }
            if must && (ran.is_none() || !runs.ended.contains(&request.n)) {
                violations.add_at(request.to_ms, format!("call {} succeeded and has not run to its end", request.n));
            }
            if must_not && let Some(note) = ran.and_then(|notes| notes.first()) {
                violations.add_at(
                    request.to_ms,
                    format!("call {} ({:?}: {}) ran in {}", request.n, request.outcome, request.said, note.container),
                );
            }
        }
        self.by_notes(violations, format!("{} calls", self.requests.len()))
    }

    fn broken_bodies_show(&self) -> Check {
        let mut violations = Violations::new(
            "A6_broken_body_never_looks_whole",
            "a stream that ends without an error has all that its service sent",
        );
        let ended = |outcome| self.requests.iter().filter(move |request| request.outcome == outcome);
        for request in ended(Outcome::Garbled) {
            violations.add_at(request.to_ms, format!("call {} at {}: {}", request.n, request.node, request.said));
        }
        violations.resting_on(ended(Outcome::Cut).count(), "a body broke off")
    }

    /// L0, judged by the containers' own counts.
    fn within_slots(&self, runs: &NotedRuns<'_>) -> Check {
        let mut violations =
            Violations::new("L0_runs_within_slots", "a container never has more concurrent runs than slots");
        let slots: BTreeMap<&str, u64> =
            self.scenario.workload.actions.iter().map(|a| (a.name.as_str(), u64::from(a.concurrency))).collect();
        let action_of: BTreeMap<u64, &str> = self.requests.iter().map(|r| (r.n, r.action.as_str())).collect();
        let mut inside: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        for note in &self.notes {
            let Some(slots) = action_of.get(&note.n).and_then(|action| slots.get(action)) else { continue };
            let there = inside.entry(&note.container).or_default();
            if note.event == "end" {
                there.remove(&note.n);
                continue;
            }
            there.insert(note.n);
            let most = note.running.max(there.len() as u64);
            if most > *slots {
                violations.add(format!("{most} runs at once in {}, which has {slots} slots", note.container));
            }
        }
        // A full container rejects further runs with this message.
        for request in self.requests.iter().filter(|r| r.said.contains("runs are in progress")) {
            violations.add_at(
                request.to_ms,
                format!("call {} exceeded the slots of its container: {}", request.n, request.said),
            );
        }
        let seen = format!("{} runs in {} containers", runs.by_call.len(), inside.len());
        self.by_notes(violations, seen)
    }

    /// A4: only a killed node may leave a call unanswered.
    fn every_call_is_answered(&self) -> Check {
        let mut violations = Violations::new(
            "A4_every_request_answered",
            "every call is answered, unless its node was killed meanwhile",
        );
        for request in &self.requests {
            let excuse = match request.outcome {
                Outcome::Broken | Outcome::Unreached if !self.was_killed(request) => None,
                Outcome::Silent => self.overload_of_call(request),
                _ => continue,
            };
            let Request { n, node, outcome, said, .. } = request;
            violations.add_late(
                Some(request.to_ms),
                excuse,
                format!("call {n} at {node} ended as {outcome:?}: {said}"),
            );
        }
        if self.run.open_calls > 0 {
            let what = format!("{} calls were still open long after the traffic stopped", self.run.open_calls);
            violations.add_late(None, self.overload(self.run.faults_ended_ms..self.run.calls_ended_ms), what);
        }
        violations.check(format!("{} calls", self.requests.len()))
    }

    /// Skipped calls mean that the mesh had less load than the scenario asked for.
    fn calls_came_when_due(&self) -> Check {
        let name = "calls came when due";
        let violations = Violations::new(name, "each call started on schedule, however long earlier calls took");
        let skipped_calls = self.run.skipped_calls;
        let why_not = format!("{skipped_calls} calls were not made, since too many others were open");
        violations.unless(skipped_calls == 0, &why_not, format!("{} calls", self.requests.len()))
    }

    /// Whether the call's node was killed while the call was open.
    fn was_killed(&self, request: &Request) -> bool {
        self.faults.iter().any(|made: &InjectedFault| {
            made.kind.ends_agent()
                && made.nodes.contains(&request.node)
                && made.from_ms <= request.to_ms + SLACK_MS
                && request.from_ms <= made.to_ms + SLACK_MS
        })
    }

    fn nothing_left_behind(&self, story: &Story<'_>) -> Check {
        let mut violations = Violations::new(
            "O1_no_orphan",
            "no process and no container outlives the mesh, or is forgotten at a restart",
        );
        let mut found = BTreeSet::<&ContainerId>::new();
        for (_, record) in &story.judgement.records {
            match &record.what {
                Fact::Began(_) => found.retain(|container| container.owner != record.node),
                Fact::Found { container } => _ = found.insert(container),
                Fact::Settled { container } => _ = found.remove(container),
                _ => {}
            }
        }
        found
            .iter()
            .for_each(|container| violations.add(format!("{container} was found, and neither adopted nor removed")));
        self.run.left_behind.iter().for_each(|left| violations.add(left.clone()));
        violations.unless(
            self.run.stage == Stage::OwnAgents,
            "the run does not stop these nodes",
            "nothing was left".to_owned(),
        )
    }

    fn agents_stay(&self) -> Check {
        let mut violations =
            Violations::new("agents stay up", "no agent crashes or panics, and each agent leaves on request");
        self.run.agent_failures.iter().chain(&self.run.panics).for_each(|what| violations.add(what.clone()));
        for what in &self.run.late_agents {
            let ending = self.run.calls_ended_ms..self.host.last().map_or(0, |sample| sample.to_ms);
            violations.add_late(None, self.backlog().or(self.overload(ending)), what.clone());
        }
        violations.check(format!("{} agents", self.run.nodes.len()))
    }

    fn expectations(&self) -> Check {
        let expect = &self.scenario.expect;
        let mut violations = Violations::new("expectations", "calls succeed as the scenario expects");
        let succeeded = self.successes();
        let made = self.calls().count() as u64;
        let successful = self.successful();
        let failed = self.calls().filter(|call| !call.has_succeeded(&successful));
        let backlog = self.backlog_before(None);
        let mut crowded_out = self.run.owed;
        let mut overloaded = 0;
        for call in failed {
            if call.outcome == Outcome::Refused && backlog.fills(call.from_ms..call.to_ms) {
                crowded_out += 1;
            } else if self.overload_of_call(call).is_some() {
                overloaded += 1;
            }
        }
        // An excuse counts if the expectation would be met with the calls that it covers.
        let mut demand = |is_met: &dyn Fn(u64) -> bool, what: String| {
            if !is_met(succeeded) {
                let excuses = [(crowded_out, BACKLOG), (crowded_out + overloaded, OVERLOAD)];
                let excuse = excuses.into_iter().find(|(calls, _)| is_met(made.min(succeeded + calls)));
                violations.add_late(None, excuse.map(|(_, excuse)| excuse), what);
            }
        };
        demand(
            &|successes| successes >= expect.successes,
            format!("{succeeded} of {made} calls succeeded, the scenario expects {}", expect.successes),
        );
        let failed_share = |successes: u64| (made - successes) as f64 / made.max(1) as f64;
        demand(
            &|successes| failed_share(successes) <= expect.failed_share,
            format!(
                "{:.3} of the calls did not succeed, the scenario allows {}",
                failed_share(succeeded),
                expect.failed_share
            ),
        );
        violations.check(format!("{succeeded} of {made} calls succeeded"))
    }

    /// The workload's calls.
    pub(crate) fn calls(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| !request.is_probe && !request.action.starts_with(BALLAST))
    }

    /// Counts the calls whose response or record is a success.
    pub fn successes(&self) -> u64 {
        let successful = self.successful();
        self.calls().filter(|call| call.has_succeeded(&successful)).count() as u64
    }

    /// The activations whose records show a success.
    fn successful(&self) -> BTreeSet<&str> {
        let records = self.records.iter().chain(self.calls().flat_map(|r| &r.seen));
        records.filter(|r| r.status == 0).map(|r| r.activation_id.as_str()).collect()
    }
}

impl Request {
    fn has_succeeded(&self, successful: &BTreeSet<&str>) -> bool {
        match self.outcome {
            Outcome::Answered => true,
            Outcome::Accepted => self.activation_id.as_deref().is_some_and(|id| successful.contains(id)),
            _ => false,
        }
    }
}

/// Which calls the actions began, and which they ended.
struct NotedRuns<'a> {
    by_call: BTreeMap<u64, Vec<&'a Note>>,
    ended: BTreeSet<u64>,
}

impl<'a> NotedRuns<'a> {
    fn of(notes: &'a [Note]) -> Self {
        let (mut by_call, mut ended) = (BTreeMap::<u64, Vec<&Note>>::new(), BTreeSet::new());
        for note in notes.iter().filter(|note| note.n != TICK) {
            if note.event == "end" {
                ended.insert(note.n);
            } else {
                by_call.entry(note.n).or_default().push(note);
            }
        }
        Self { by_call, ended }
    }
}
