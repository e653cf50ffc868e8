//! The cold starts of keep-alive policies, from a replay of a load's calls in one pool.
//!
//! A [`KeepAlive`] sees neither the time nor the future, so LRU and the offline policy can't run in a core. The replay
//! leaves out everything but the policy. Starts and pauses take no time, and no call waits: it takes the action's first
//! copy that is not running, and that copy starts if it was not kept. A running copy is charged its limit, and an idle
//! one what it holds when paused.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_core::Config;
use embermesh_core::policy::{GreedyDual, KeepAlive, KeepView};
use embermesh_core::time::SECOND;

use super::workload::{Action, Call};
use super::world::START_US;

#[derive(Debug, Clone, Copy)]
pub(super) enum Policy {
    /// The core's policy, with its idle timeout.
    Default,
    /// An idle container stays ten minutes. When memory is short, the least recently used goes earlier.
    TenMinutes,
    /// The least recently used goes when memory is short, and none before.
    Lru,
    /// The container whose next call is furthest away goes (Belady). Sizes differ, so this is not quite the optimum.
    Offline,
}

/// A load's calls, each bound to a copy of its action.
pub(super) struct Trace {
    copies: Vec<Container>,
    /// The beginnings and ends of all runs, in order.
    steps: Vec<(u64, Step)>,
}

struct Container {
    limit_mb: u64,
    paused_mb: u64,
    /// It is its action's first copy, which counts as the last one to go.
    first: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    End { copy: usize, next_call_at: u64 },
    Begin { copy: usize },
}

/// A copy that has started and is not removed.
#[derive(Default)]
struct Kept {
    runs: u64,
    /// Its worth and its expiry, as of the end of its last run.
    worth: u64,
    until: u64,
}

impl Trace {
    pub(super) fn new(actions: &[Action], calls: &[(u64, Call)]) -> Self {
        let (mut copies, mut steps) = (Vec::new(), Vec::new());
        // For each action its copies, each with the end of its last run.
        let mut last_runs: Vec<Vec<(usize, u64)>> = vec![Vec::new(); actions.len()];
        for (at, call) in calls {
            let (action, own) = (&actions[call.action], &mut last_runs[call.action]);
            let copy = if let Some((copy, ended)) = own.iter_mut().find(|(_, ends)| ends <= at) {
                steps.push((*ended, Step::End { copy: *copy, next_call_at: *at }));
                *ended = at + call.runs_us;
                *copy
            } else {
                copies.push(Container {
                    limit_mb: action.spec.memory_mb,
                    paused_mb: action.paused_mb,
                    first: own.is_empty(),
                });
                own.push((copies.len() - 1, at + call.runs_us));
                copies.len() - 1
            };
            steps.push((*at, Step::Begin { copy }));
        }
        let last = last_runs.into_iter().flatten();
        steps.extend(last.map(|(copy, ends)| (ends, Step::End { copy, next_call_at: u64::MAX })));
        steps.sort_unstable();
        Self { copies, steps }
    }

    pub(super) fn cold_starts(&self, policy: Policy, memory_mb: u64) -> u64 {
        let mut kept: BTreeMap<usize, Kept> = BTreeMap::new();
        // The idle copies, by worth and by expiry.
        let (mut by_worth, mut by_expiry) = (BTreeSet::new(), BTreeSet::new());
        let (mut used_mb, mut clock, mut started) = (0, 0, 0);
        for &(now, step) in &self.steps {
            loop {
                let expired = by_expiry.first().filter(|(until, _)| *until < now);
                let evicted = by_worth.first().filter(|_| used_mb > memory_mb);
                let Some(&(_, copy)) = expired.or(evicted) else { break };
                let Some(Kept { worth, until, .. }) = kept.remove(&copy) else { break };
                clock = if expired.is_some() { clock } else { worth };
                by_worth.remove(&(worth, copy));
                by_expiry.remove(&(until, copy));
                used_mb -= self.copies[copy].paused_mb;
            }
            match step {
                Step::Begin { copy } => {
                    let state = kept.entry(copy).or_default();
                    if by_worth.remove(&(state.worth, copy)) {
                        by_expiry.remove(&(state.until, copy));
                        used_mb -= self.copies[copy].paused_mb;
                    } else {
                        started += 1;
                    }
                    state.runs += 1;
                    used_mb += self.copies[copy].limit_mb;
                }
                Step::End { copy, next_call_at } => {
                    let (state, Container { limit_mb, paused_mb, first }) =
                        (kept.entry(copy).or_default(), &self.copies[copy]);
                    let view = KeepView {
                        runs: state.runs,
                        start_us: START_US,
                        memory_mb: *paused_mb,
                        last_copy: *first,
                        clock,
                    };
                    (state.worth, state.until) = policy.keeps(&view, now, next_call_at);
                    by_worth.insert((state.worth, copy));
                    by_expiry.insert((state.until, copy));
                    used_mb -= limit_mb - paused_mb;
                }
            }
        }
        started
    }
}

impl Policy {
    /// The worth and the expiry of a container that becomes idle now.
    fn keeps(self, view: &KeepView, now: u64, next_call_at: u64) -> (u64, u64) {
        match self {
            Self::Default => {
                (GreedyDual.value(view), now + GreedyDual.keep_paused(view, Config::default().idle_timeout_us))
            }
            Self::TenMinutes => (now, now + 600 * SECOND),
            Self::Lru => (now, u64::MAX),
            Self::Offline => (u64::MAX - next_call_at, u64::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::workload::Workload;
    use crate::scale::{Load, Setting};

    /// The cold starts of ten minutes, LRU and the offline policy. Memory holds one running and one idle container.
    fn cold_starts(calls: &[(u64, usize)]) -> [u64; 3] {
        let setting = Setting { load: Load::Zipf { actions: 3, calls_per_s: 1 }, ..Setting::new(1, 0, 1) };
        let mut actions = Workload::new(&setting).actions;
        actions.iter_mut().for_each(|action| action.paused_mb = 12);
        let call = |&(at_s, action)| (at_s * SECOND, Call { action, node: 0, runs_us: SECOND, measured: true });
        let trace = Trace::new(&actions, &calls.iter().map(call).collect::<Vec<_>>());
        [Policy::TenMinutes, Policy::Lru, Policy::Offline].map(|policy| trace.cold_starts(policy, 256 + 12))
    }

    #[test]
    fn a_cycle_that_does_not_fit_defeats_all_but_the_offline_policy() {
        assert_eq!(cold_starts(&[(0, 0), (2, 1), (4, 2), (6, 0), (8, 1), (10, 2)]), [6, 6, 4]);
    }

    #[test]
    fn only_ten_minutes_remove_a_container_that_fits() {
        assert_eq!(cold_starts(&[(0, 0), (500, 0), (1_200, 0)]), [2, 1, 1]);
    }

    #[test]
    fn calls_that_overlap_need_a_copy_each() {
        assert_eq!(cold_starts(&[(0, 0), (0, 0), (2, 0)]), [2, 2, 2]);
    }
}
