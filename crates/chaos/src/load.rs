//! The calls of a scenario in the order of their times: drawn from its seed, or read from a trace.

mod trace;

use std::collections::{BTreeSet, VecDeque};
use std::iter;
use std::path::Path;
use std::time::Duration;

use embermesh_host::rng::Rng;
use embermesh_node::config::ByteSize;

use self::trace::{Row, read};
use crate::scenario::{Action, MEMORY_MB, Readers, Scenario};
use crate::stream::Reader;
use crate::validate::LONGEST_RUN_MS;

/// How the names of the actions begin with which `memory` faults hold memory.
pub const BALLAST: &str = "ballast.";
/// So many of the workload's actions must be served at every node before the mesh counts as healed.
const MOST_PROBED: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    pub at: Duration,
    pub node: usize,
    /// An index into [`Scenario::actions`].
    pub action: usize,
    pub ms: u64,
    pub blocking: bool,
    /// Only for a stream.
    pub reader: Reader,
    /// It only asks whether the mesh has healed.
    pub is_probe: bool,
}

impl Call {
    pub fn probe(node: usize, action: usize) -> Self {
        Self { at: Duration::ZERO, node, action, ms: 1, blocking: true, reader: Reader::Reads, is_probe: true }
    }
}

pub type Calls = Box<dyn Iterator<Item = Call> + Send + Sync>;

/// Drawn calls never end.
pub fn calls(scenario: &Scenario) -> Result<Calls, String> {
    let (mut ballast, mut rng, scenario) = (ballast(scenario), Rng::new(scenario.seed ^ 0x7aff_1c00), scenario.clone());
    let own: Calls = match &scenario.workload.trace {
        Some(path) => Box::new(read(path)?.into_iter().map(move |row| replayed(&row, &scenario, &mut rng))),
        None => Box::new(iter::repeat(()).scan(Duration::ZERO, move |at, ()| Some(drawn(at, &scenario, &mut rng)))),
    };
    let mut own = own.peekable();
    Ok(Box::new(iter::from_fn(move || {
        own.next_if(|call| ballast.front().is_none_or(|other| call.at <= other.at)).or_else(|| ballast.pop_front())
    })))
}

/// The pairs of node and action whose calls show that the mesh has healed.
pub fn probes(scenario: &Scenario) -> BTreeSet<(usize, usize)> {
    let (ids, actions) = (scenario.node_ids(), &scenario.workload.actions);
    let pairs = (0..ids.len()).flat_map(|node| (0..actions.len().min(MOST_PROBED)).map(move |action| (node, action)));
    pairs
        .filter(|&(node, action)| {
            actions[action].called_at.is_empty() || actions[action].called_at.contains(&ids[node])
        })
        .collect()
}

/// Where the run departs from its trace.
pub fn remarks(scenario: &Scenario) -> Vec<String> {
    let rows = scenario.workload.trace.as_ref().and_then(|path| read(path).ok()).unwrap_or_default();
    let remark = |is_such: &dyn Fn(&Row) -> bool, what: &str| {
        Some(rows.iter().filter(|row| is_such(row)).count())
            .filter(|count| *count > 0)
            .map(|count| format!("note: {count} of the trace's {} calls {what}", rows.len()))
    };
    let all = [
        remark(&|row| row.at_ms > scenario.duration.as_ms() as f64, "come after the `duration`"),
        remark(
            &|row| row.node.is_some() && index_of(row.node.as_ref(), scenario).is_none(),
            "name no node of this mesh, and go to any",
        ),
        remark(&|row| row.ms > Some(LONGEST_RUN_MS as f64), &format!("are shortened to {LONGEST_RUN_MS} ms")),
    ];
    all.into_iter().flatten().collect()
}

pub(crate) fn actions_of(trace: &Path) -> Result<BTreeSet<String>, String> {
    Ok(read(trace)?.into_iter().map(|row| row.action).collect())
}

fn drawn(at: &mut Duration, scenario: &Scenario, rng: &mut Rng) -> Call {
    let work = &scenario.workload;
    // Exponential gaps model many independent callers.
    *at += Duration::from_secs_f64((-(1.0 - rng.fraction()).ln() / work.rate).clamp(0.0, 1e6));
    let anywhere = rng.below(scenario.mesh.nodes as usize);
    let weights = || work.actions.iter().map(|action| u64::from(action.weight));
    let mut left = rng.between(1, weights().sum());
    let action = weights()
        .position(|weight| {
            left = left.saturating_sub(weight);
            left == 0
        })
        .unwrap_or(0);
    let [least, most] = work.actions[action].ms;
    let (ms, blocking) = (rng.between(least, most), rng.fraction() < work.blocking);
    let node = index_of(rng.pick(&work.actions[action].called_at), scenario).unwrap_or(anywhere);
    Call { at: *at, node, action, ms, blocking, reader: reader(&work.actions[action], rng), is_probe: false }
}

fn replayed(row: &Row, scenario: &Scenario, rng: &mut Rng) -> Call {
    let work = &scenario.workload;
    let action = work.actions.iter().position(|action| action.name == row.action).unwrap_or(0);
    let node =
        index_of(row.node.as_ref(), scenario).or_else(|| index_of(rng.pick(&work.actions[action].called_at), scenario));
    let [least, most] = work.actions[action].ms;
    Call {
        at: Duration::from_micros((row.at_ms * 1000.0) as u64),
        node: node.unwrap_or_else(|| rng.below(scenario.mesh.nodes as usize)),
        action,
        ms: row.ms.map_or_else(|| rng.between(least, most), |ms| (ms as u64).min(LONGEST_RUN_MS)),
        blocking: row.blocking.unwrap_or_else(|| rng.fraction() < work.blocking),
        reader: reader(&work.actions[action], rng),
        is_probe: false,
    }
}

fn reader(action: &Action, rng: &mut Rng) -> Reader {
    match action.streams.map(|readers| (readers, rng.fraction())) {
        Some((Readers { hang_up, .. }, drawn)) if drawn < hang_up => Reader::HangsUp,
        Some((Readers { hang_up, stall }, drawn)) if drawn < hang_up + stall => Reader::Stalls,
        _ => Reader::Reads,
    }
}

fn ballast(scenario: &Scenario) -> VecDeque<Call> {
    let (mut calls, most_mb) = (Vec::new(), scenario.mesh.memory.parse().map_or(0, ByteSize::as_mb));
    for (action, ballast) in scenario.actions().iter().enumerate().skip(scenario.workload.actions.len()) {
        let node = index_of(ballast.runs_at.as_ref(), scenario).unwrap_or(0);
        for fault in scenario.faults.iter().filter(|fault| ballast.runs_at.iter().any(|id| fault.nodes.contains(id))) {
            let call = Call {
                at: fault.at.0,
                node,
                action,
                ms: fault.lasts.as_ms(),
                blocking: true,
                reader: Reader::Reads,
                is_probe: false,
            };
            calls.extend(iter::repeat_n(
                call,
                fault.memory.map_or(0, |size| size.as_mb().min(most_mb) / MEMORY_MB) as usize,
            ));
        }
    }
    calls.sort_by_key(|call| call.at);
    calls.into()
}

fn index_of(id: Option<&String>, scenario: &Scenario) -> Option<usize> {
    id.and_then(|id| scenario.node_ids().iter().position(|other| other == id))
}
