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
    /// The peer that gets this step's answer. The arrow then points there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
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

impl Step {
    /// A fault or a violation, which has no arrow.
    fn fault(at_ms: f64, node: String, says: String) -> Self {
        Self { at_ms, node, from: None, to: None, says, is_fault: true }
    }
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
        let Step { at_ms, node, .. } = self.step(index);
        self.tell(chosen, Step::fault(at_ms, node, format!("breaks the promise: {}", violation.what)))
    }

    pub(crate) fn of_activation(&self, id: &str, verdict: &str) -> Vec<Step> {
        let Ok(id) = u128::from_str_radix(id, 16) else { return Vec::new() };
        let chosen = self.about(&[Subject::Activation(ActivationId(id))], usize::MAX);
        let (Some(&first), Some(evidence)) = (chosen.first(), self.evidence) else { return Vec::new() };
        let at_ms = evidence.run.calls_ended_ms as f64;
        self.tell(chosen, Step::fault(at_ms, self.step(first).node, verdict.to_owned()))
    }

    pub(crate) fn of_round(&self, intent: &IntentId) -> Vec<Step> {
        let all = self.judgement.records.iter().enumerate();
        let chosen: BTreeSet<_> =
            all.filter(|(_, (_, r))| subjects(r).contains(&Subject::Round(intent.clone()))).map(|(n, _)| n).collect();
        let Some(&last) = chosen.last() else { return Vec::new() };
        let (node, says) =
            (intent.container.owner.to_string(), "has given up a container that a peer needed".to_owned());
        self.tell(chosen, Step::fault(self.step(last).at_ms, node, says))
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
            Some(Step::fault(fault.from_ms as f64, node, format!("gets a fault: {}", fault.says)))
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
            to: words::receiver(&record.what).map(ToString::to_string),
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
        | Fact::Works { container, .. }
        | Fact::HasLocalData { container }
        | Fact::RunCut { container, .. }
        | Fact::RunEnded { container, .. } => vec![own(container)],
        _ => Vec::new(),
    }
}

/// The columns of a step's node, and of its arrow's two ends. Without an arrow they are all the same.
struct Place {
    own: usize,
    tail: usize,
    head: usize,
}

/// The nodes from left to right, and each step's place among them.
fn columns(steps: &[Step]) -> (Vec<&String>, Vec<Place>) {
    let named = steps.iter().flat_map(|step| step.from.iter().chain(&step.to).chain([&step.node]));
    let nodes = Vec::from_iter(named.collect::<BTreeSet<_>>());
    let column = |id: &String| nodes.iter().position(|node| *node == id).unwrap_or(0);
    let place = |step: &Step| {
        let own = column(&step.node);
        match &step.to {
            Some(to) => Place { own, tail: own, head: column(to) },
            None => Place { own, tail: step.from.as_ref().map_or(own, column), head: own },
        }
    };
    let places = steps.iter().map(place).collect();
    (nodes, places)
}

/// The diagram for a terminal.
pub fn text(steps: &[Step]) -> String {
    let (nodes, places) = columns(steps);
    let width = nodes.iter().map(|id| id.len()).max().unwrap_or(0) + 3;
    let mut text = nodes.iter().fold(" ".repeat(11), |heads, id| format!("{heads}{id:width$}")).trim_end().to_owned();
    for (step, place) in steps.iter().zip(places) {
        let [own, tail, head] = [place.own, place.tail, place.head].map(|column| column * width);
        let sign = |x: usize| match x {
            _ if x == own && step.is_fault => 'X',
            _ if x == own => 'o',
            _ if x + 1 == head && tail < head => '>',
            _ if x == head + 1 && tail > head => '<',
            _ if head.min(tail) < x && x < head.max(tail) => '-',
            _ if x.is_multiple_of(width) => '|',
            _ => ' ',
        };
        let line: String = (0..nodes.len() * width - 1).map(sign).collect();
        let _ = write!(text, "\n{:>8.3}s  {line}{} {}", step.at_ms / 1000.0, step.node, step.says);
    }
    text
}

/// The diagram for a page: a table, so that long sentences wrap. Only its last step, the violation, is red.
pub(crate) fn html(steps: &[Step]) -> String {
    let (nodes, places) = columns(steps);
    let heads: String = nodes.iter().map(|id| format!("<th>{}", escaped(id))).collect();
    let mut table = format!("<table class=story><tr><th>{heads}<th>");
    for (n, (step, Place { own, tail, head })) in steps.iter().zip(places).enumerate() {
        let (class, dot) = match step.is_fault {
            true if n + 1 == steps.len() => ("violated", "✕"),
            true => ("fault", "◆"),
            false => ("", "●"),
        };
        let _ = write!(table, "<tr class='{class}'><td class=n>{:.3} s", step.at_ms / 1000.0);
        let (left, right) = (head.min(tail), head.max(tail));
        for column in 0..nodes.len() {
            let sign = match column {
                _ if column == head && tail < head => "►",
                _ if column == head && tail > head => "◄",
                _ if column == own => dot,
                _ => "",
            };
            let halves = [(left < column && column <= right, " west"), (left <= column && column < right, " east")];
            let halves: String = halves.iter().filter(|(is_drawn, _)| *is_drawn).map(|(_, half)| *half).collect();
            let _ = write!(table, "<td class='life{halves}'>{sign}");
        }
        let _ = write!(table, "<td>{} {}", escaped(&step.node), escaped(&step.says));
    }
    table + "</table>"
}

#[test]
fn an_arrow_points_at_the_node_that_gets_something() {
    let step = |to: Option<&str>, says: &str| Step {
        at_ms: 0.0,
        node: "n1".to_owned(),
        from: Some("n2".to_owned()),
        to: to.map(str::to_owned),
        says: says.to_owned(),
        is_fault: false,
    };
    let steps = [step(Some("n2"), "grants n2"), step(None, "gets")];
    let (text, html) = (text(&steps), html(&steps));
    assert!(text.contains("o--->|   n1 grants n2") && text.contains("o<---|   n1 gets"), "{text}");
    assert!(html.contains("east'>●<td class='life west'>►<td>n1 grants"), "{html}");
    assert!(html.contains("east'>◄<td class='life west'><td>n1 gets"), "{html}");
}
