//! Checks history files against the invariants.
//!
//! The files of one host are merged by its monotonic clock. Wall clocks can't order those of several hosts, so each
//! file is then judged alone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use embermesh_core::history::{Fact, INVARIANTS, Judge, Record, Violation};
use embermesh_core::input::RunEnd;
use embermesh_core::time::SECOND;
use embermesh_core::{Epoch, Micros, NodeId};

use super::HistoryError;
use super::read::{Boots, read};

/// How late a real node may act, because its machine is busy or its process was suspended.
const LATE_US: Micros = 30 * SECOND;

#[derive(Debug, Default)]
pub struct Judgement {
    /// All records in order, each with its Unix time.
    pub records: Vec<(Micros, Record)>,
    /// The first violation of each invariant, with the index of its record.
    pub violations: Vec<(usize, Violation)>,
    /// Files without a final header: the node was killed or still runs, or the file was truncated.
    pub unfinished: Vec<PathBuf>,
    pub has_one_clock: bool,
    since_us: Micros,
    /// How often each situation occurred, by the invariant that guards it.
    pub met: BTreeMap<(&'static str, &'static str), u64>,
}

/// Merges the histories of one mesh's nodes and checks the invariants.
pub fn judge(paths: &[PathBuf]) -> Result<Judgement, HistoryError> {
    judge_since(paths, 0)
}

/// Like [`judge`], but records before that Unix time only tell what the nodes had.
pub fn judge_since(paths: &[PathBuf], since_us: Micros) -> Result<Judgement, HistoryError> {
    let (mut files, mut unfinished, mut boots) = (Vec::new(), Vec::new(), Boots::default());
    let mut incarnations: BTreeMap<(NodeId, Epoch), &Path> = BTreeMap::new();
    for path in paths {
        let (records, ended) = read(path, &mut boots)?;
        let began = records.iter().filter(|(_, record)| matches!(record.what, Fact::Began(_)));
        let begun: BTreeSet<_> = began.map(|(_, record)| (record.node.clone(), record.epoch)).collect();
        for incarnation in begun {
            if let Some(other) = incarnations.insert(incarnation.clone(), path) {
                let ((node, Epoch(epoch)), other) = (incarnation, other.to_owned());
                return Err(HistoryError::Twice { path: path.clone(), other, node, epoch });
            }
        }
        files.push(records);
        if !ended {
            unfinished.push(path.clone());
        }
    }
    // A host that has restarted has had several clocks, one after the other.
    let clocks: Vec<BTreeSet<_>> =
        files.iter().map(|file| file.iter().map(|(moment, _)| moment.boot).collect()).collect();
    let has_one_clock = clocks.iter().any(|all| clocks.iter().all(|own| own.is_subset(all)));
    let mut all = Vec::new();
    for records in files {
        // Keep each node's timestamps monotonic, even if a step was written late.
        let mut latest = 0;
        all.extend(records.into_iter().map(|(moment, record)| {
            latest = latest.max(boots.unix_us(moment));
            (latest, record)
        }));
    }
    // The stable sort preserves the order of each node's records.
    all.sort_by_key(|(wall_us, _)| *wall_us);
    let mut judgement = Judgement { records: all, unfinished, has_one_clock, since_us, ..Judgement::default() };
    if has_one_clock {
        judgement.check(|_| true);
    } else {
        for node in incarnations.keys().map(|(node, _)| node).collect::<BTreeSet<_>>() {
            judgement.check(|record| record.node == *node);
        }
        judgement.check_runs_across_nodes();
    }
    Ok(judgement)
}

impl Judgement {
    fn check(&mut self, is_chosen: impl Fn(&Record) -> bool) {
        let mut judge = Judge::with_story().allowing(LATE_US);
        // Another node's takeover excuses what this one no longer knows of an activation.
        for (_, record) in
            self.records.iter().filter(|(_, r)| matches!(r.what, Fact::TakenOver { .. }) && !is_chosen(r))
        {
            judge.observe_all(record);
        }
        let judged = || INVARIANTS.iter().filter(|invariant| self.has_one_clock || !invariant.needs_order);
        for (index, (us, record)) in self.records.iter().enumerate().filter(|(_, (_, record))| is_chosen(record)) {
            if *us < self.since_us {
                judge.observe_all(record);
                continue;
            }
            for invariant in judged() {
                for (situation, _) in invariant.guards.iter().filter(|(_, is_met)| is_met(judge.ledger(), record)) {
                    *self.met.entry((invariant.name, situation)).or_default() += 1;
                }
            }
            for violation in judge.observe_all(record) {
                let is_new = self.violations.iter().all(|(_, known)| known.invariant != violation.invariant);
                if is_new && judged().any(|invariant| invariant.name == violation.invariant) {
                    self.violations.push((index, violation));
                }
            }
        }
    }

    /// The part of A1 that needs no order: no two containers answer the same activation, or attempt of an idempotent one.
    fn check_runs_across_nodes(&mut self) {
        let unrepeatable = self.records.iter().filter_map(|(_, record)| match record.what {
            Fact::Invoked { activation, idempotent: false, .. } => Some(activation),
            _ => None,
        });
        let unrepeatable: BTreeSet<_> = unrepeatable.collect();
        let (mut attempts, mut answered) = (BTreeMap::new(), BTreeMap::new());
        for (index, (_, Record { node, epoch, what, .. })) in self.records.iter().enumerate() {
            if let Fact::RunBegan { run, attempt, .. } = what {
                attempts.insert((node, epoch, run), (index, attempt));
            } else if let Fact::RunEnded { run, end: RunEnd::Answered, .. } = what
                && let Some((began, attempt)) = attempts.remove(&(node, epoch, run))
                && let number = (!unrepeatable.contains(&attempt.activation)).then_some(attempt.attempt)
                && let Some(other) = answered.insert((attempt.activation, number), node)
                && self.records[began].0 >= self.since_us
            {
                let (invariant, what) =
                    ("A1_started_at_most_once", format!("{} ran at {other} and at {node}", attempt.activation));
                return self
                    .violations
                    .push((began, Violation { invariant, what, story: Vec::new(), leases: Vec::new() }));
            }
        }
    }
}
