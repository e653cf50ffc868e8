//! The few events that lead to a violation, in words and as a diagram between nodes.

mod words;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use embermesh_core::history::{Fact, Record, Violation};
use embermesh_core::ids::{IntentId, LeaseId};
use embermesh_core::{ActivationId, ContainerId};
use embermesh_node::telemetry::history::Judgement;
use serde::{Deserialize, Serialize};

use crate::evidence::Evidence;
use crate::page::escaped;

/// Of a subject's records, the first and so many of the last are shown.
const LAST_RECORDS: usize = 4;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Step {
    pub at_ms: f64,
    pub node: String,
    /// The peer whose message arrives.
    pub from: Option<String>,
    pub says: String,
    pub is_fault: bool,
}

pub(crate) struct Story<'a> {
    pub(crate) judgement: &'a Judgement,
    pub(crate) evidence: Option<&'a Evidence>,
}

#[derive(PartialEq)]
enum Subject {
    Lease(LeaseId),
    Round(IntentId),
    Activation(ActivationId),
    Container(ContainerId),
}

impl Story<'_> {
    pub(crate) fn of_violation(&self, index: usize, violation: &Violation) -> Vec<Step> {
        let (_, record) = &self.judgement.records[index];
        let leases: Vec<_> = violation.leases.iter().cloned().map(Subject::Lease).collect();
        let mut chosen = match leases.is_empty() {
            true => self.about(&subjects(record), index + 1),
            false => self.about(&leases, index),
        };
        if chosen.len() < 2 {
            chosen.extend(
                (0..=index).rev().filter(|n| self.judgement.records[*n].1.node == record.node).take(LAST_RECORDS),
            );
        }
        self.tell(
            chosen,
            Step {
                from: None,
                says: format!("breaks the promise: {}", violation.what),
                is_fault: true,
                ..self.step(index)
            },
        )
    }

    pub(crate) fn of_activation(&self, id: &str, verdict: &str) -> Vec<Step> {
        let Ok(id) = u128::from_str_radix(id, 16) else { return Vec::new() };
        let chosen = self.about(&[Subject::Activation(ActivationId(id))], usize::MAX);
        let (Some(&first), Some(evidence)) = (chosen.first(), self.evidence) else { return Vec::new() };
        let at_ms = evidence.run.calls_ended_ms as f64;
        self.tell(chosen, Step { at_ms, from: None, says: verdict.to_owned(), is_fault: true, ..self.step(first) })
    }

    pub(crate) fn of_round(&self, intent: &IntentId) -> Vec<Step> {
        let all = self.judgement.records.iter().enumerate();
        let chosen: BTreeSet<_> =
            all.filter(|(_, (_, r))| subjects(r).contains(&Subject::Round(intent.clone()))).map(|(n, _)| n).collect();
        let Some(&last) = chosen.last() else { return Vec::new() };
        let (node, says) =
            (intent.container.owner.to_string(), "has given up a container that a peer needed".to_owned());
        self.tell(chosen, Step { node, from: None, says, is_fault: true, ..self.step(last) })
    }

    /// Chooses among the first `count` records.
    fn about(&self, wanted: &[Subject], count: usize) -> BTreeSet<usize> {
        let mut chosen = BTreeSet::new();
        for subject in wanted {
            let all = self.judgement.records.iter().take(count).enumerate();
            let own: Vec<_> =
                all.filter(|(_, (_, record))| subjects(record).contains(subject)).map(|(n, _)| n).collect();
            chosen.extend(own.first().filter(|_| !matches!(subject, Subject::Container(_))));
            chosen.extend(own.iter().rev().take(LAST_RECORDS));
        }
        chosen
    }

    /// Adds the faults that hit the nodes meanwhile.
    fn tell(&self, mut chosen: BTreeSet<usize>, last: Step) -> Vec<Step> {
        let records = &self.judgement.records;
        let nodes: BTreeSet<_> = chosen.iter().map(|n| records[*n].1.node.as_str()).collect();
        let is_injected = |n: &usize| match &records[*n].1 {
            Record { node, what: Fact::Injected { peer, .. }, .. } => {
                peer.iter().chain([node]).all(|id| nodes.contains(id.as_str()))
            }
            _ => false,
        };
        let meanwhile = chosen.first().copied().unwrap_or(0)..chosen.last().copied().unwrap_or(0);
        chosen.extend(meanwhile.rev().filter(is_injected).take(2));
        let mut steps: Vec<_> = chosen.into_iter().map(|index| self.step(index)).collect();
        let first_ms = steps.first().map_or(0.0, |step| step.at_ms);
        let faults = self.evidence.iter().flat_map(|evidence| &evidence.faults);
        let faults = faults.filter(|fault| fault.to_ms as f64 >= first_ms && fault.from_ms as f64 <= last.at_ms);
        let faults = faults.filter_map(|fault| {
            let node = fault.nodes.iter().find(|id| nodes.contains(id.as_str()))?.clone();
            Some(Step {
                at_ms: fault.from_ms as f64,
                node,
                from: None,
                says: format!("gets a fault: {}", fault.says),
                is_fault: true,
            })
        });
        steps.extend(faults.take(LAST_RECORDS));
        steps.sort_by(|a, b| a.at_ms.total_cmp(&b.at_ms));
        steps.push(last);
        steps
    }

    fn step(&self, index: usize) -> Step {
        let records = &self.judgement.records;
        let (us, record) = &records[index];
        let at_ms = self.evidence.map_or((us - records[0].0) as f64 / 1000.0, |evidence| evidence.ms_at(*us));
        let (from, says) = (words::sender(&record.what).map(ToString::to_string), words::of(record));
        Step {
            at_ms,
            node: record.node.to_string(),
            from,
            says,
            is_fault: matches!(record.what, Fact::Injected { .. }),
        }
    }
}

fn subjects(record: &Record) -> Vec<Subject> {
    use Subject::{Activation, Container, Lease, Round};
    let own =
        |number: &u64| Container(ContainerId { owner: record.node.clone(), epoch: record.epoch, number: *number });
    let granted = |fence| Lease(LeaseId { owner: record.node.clone(), fence });
    match &record.what {
        Fact::Granted { container, fence, .. }
        | Fact::Released { container, fence, .. }
        | Fact::TakenBack { container, fence, .. }
        | Fact::RunRefused { container, fence, .. }
        | Fact::Expired { container, fence } => vec![granted(*fence), own(container)],
        Fact::GrantRepeated { fence, .. } => vec![granted(*fence)],
        Fact::Believes { container, fence, .. } => {
            vec![Lease(LeaseId { owner: container.owner.clone(), fence: *fence })]
        }
        Fact::RunBegan { container, attempt, lease, .. } => lease
            .iter()
            .map(|shown| granted(shown.fence))
            .chain([Activation(attempt.activation), own(container)])
            .collect(),
        Fact::BodySent { attempt, .. } | Fact::RunJoined { attempt, .. } => vec![Activation(attempt.activation)],
        Fact::Invoked { activation, .. }
        | Fact::Ended { activation, .. }
        | Fact::Promised { activation }
        | Fact::Recorded { activation }
        | Fact::TakenOver { activation } => vec![Activation(*activation)],
        Fact::Opened { intent, .. } | Fact::Closed { intent, .. } => {
            vec![Round(intent.clone()), own(&intent.container.number)]
        }
        Fact::IntentHeard { intent } | Fact::VetoSent { intent } => vec![Round(intent.clone())],
        Fact::Veto { container, round, .. } => vec![Round(IntentId { container: container.clone(), round: *round })],
        Fact::Made { container, .. }
        | Fact::Moved { container, .. }
        | Fact::Gone { container }
        | Fact::Entered { container, .. }
        | Fact::RunStreams { container, .. }
        | Fact::RunCut { container, .. }
        | Fact::RunEnded { container, .. } => vec![own(container)],
        _ => Vec::new(),
    }
}

/// The nodes from left to right, and for each step its own column and that of its sender.
fn columns(steps: &[Step]) -> (Vec<&String>, Vec<(usize, usize)>) {
    let nodes =
        Vec::from_iter(steps.iter().flat_map(|step| step.from.iter().chain([&step.node])).collect::<BTreeSet<_>>());
    let column = |id: &String| nodes.iter().position(|node| *node == id).unwrap_or(0);
    let places =
        steps.iter().map(|step| (column(&step.node), column(step.from.as_ref().unwrap_or(&step.node)))).collect();
    (nodes, places)
}

/// The diagram for a terminal.
pub fn text(steps: &[Step]) -> String {
    let (nodes, places) = columns(steps);
    let width = nodes.iter().map(|id| id.len()).max().unwrap_or(0) + 3;
    let mut text = nodes.iter().fold(" ".repeat(11), |heads, id| format!("{heads}{id:width$}")).trim_end().to_owned();
    for (step, (own, sender)) in steps.iter().zip(places) {
        let (own, sender) = (own * width, sender * width);
        let sign = |x: usize| match x {
            _ if x == own => {
                if step.is_fault {
                    'X'
                } else {
                    'o'
                }
            }
            _ if x + 1 == own && sender < own => '>',
            _ if x == own + 1 && sender > own => '<',
            _ if own.min(sender) < x && x < own.max(sender) => '-',
            _ if x.is_multiple_of(width) => '|',
            _ => ' ',
        };
        let line: String = (0..nodes.len() * width - 1).map(sign).collect();
        let _ = write!(text, "\n{:>8.3}s  {line}{} {}", step.at_ms / 1000.0, step.node, step.says);
    }
    text
}

/// The diagram for a page: a table, so that long sentences wrap.
pub(crate) fn html(steps: &[Step]) -> String {
    let (nodes, places) = columns(steps);
    let heads: String = nodes.iter().map(|id| format!("<th>{}", escaped(id))).collect();
    let mut table = format!("<table class=story><tr><th>{heads}<th>");
    for (step, (own, sender)) in steps.iter().zip(places) {
        let _ = write!(
            table,
            "<tr class='{}'><td class=n>{:.3} s",
            if step.is_fault { "violated" } else { "" },
            step.at_ms / 1000.0
        );
        let (left, right) = (own.min(sender), own.max(sender));
        for column in 0..nodes.len() {
            let sign = match column == own {
                false => "",
                true if step.is_fault => "✕",
                true if sender < own => "►",
                true if sender > own => "◄",
                true => "●",
            };
            let halves = [(left < column && column <= right, " west"), (left <= column && column < right, " east")];
            let halves: String = halves.iter().filter(|(is_drawn, _)| *is_drawn).map(|(_, half)| *half).collect();
            let _ = write!(table, "<td class='life{halves}'>{sign}");
        }
        let _ = write!(table, "<td>{} {}", escaped(&step.node), escaped(&step.says));
    }
    table + "</table>"
}
