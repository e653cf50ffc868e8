//! A model checker that explores every order of events among a few nodes.
//!
//! A state holds production [`Node`](embermesh_core::Node)s and calls their `handle`. It also holds the messages in
//! flight, the pending engine calls, and the remaining budget for each kind of fault. Time jumps from deadline to
//! deadline, on clocks that drift. Any number of deadlines may overtake a message. Times are hashed relative to now, so
//! the same situation at a later time is the same state.
//!
//! | file | contents |
//! | --- | --- |
//! | `setting` | the configurations: how many nodes and slots, which faults, and what has to be reached |
//! | `state` | one state, its hash, the judge |
//! | `network` | messages and calls: the half of the driver that sends and answers |
//! | `moves` | transitions |
//! | `reductions` | state-space reductions |
//! | `copy_on_write` | copy-on-write parts of a state |
//! | `liveness` | whether every path ends |

mod copy_on_write;
mod liveness;
mod moves;
mod network;
mod reductions;
mod setting;
mod state;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use embermesh_core::history::Violation;
use stateright::{Checker, HasDiscoveries, Model, Property};

pub use liveness::Paths;
pub use moves::Move;
pub use setting::{Faults, Goal, Setting};
pub use state::State;

/// One configuration, to be checked completely.
#[derive(Debug, Clone)]
pub struct Mesh {
    pub setting: Setting,
    /// The coverage goals reached in any state, a bit for each.
    goals: Arc<AtomicU32>,
}

/// What the checker found.
#[derive(Debug)]
pub struct Report {
    pub states: usize,
    pub unique: usize,
    pub depth: usize,
    pub took: Duration,
    /// All states were explored.
    pub complete: bool,
    /// The coverage goals reached, a bit for each [`Goal`].
    pub reached: u32,
    /// Coverage goals that were missed. If there are any, the run proves nothing.
    pub missing: Vec<Goal>,
    /// The violated invariant, and the moves that led to it.
    pub violation: Option<(Violation, Vec<Move>)>,
}

impl Mesh {
    pub fn new(setting: Setting) -> Self {
        Self { setting, goals: Arc::default() }
    }

    /// Explores all states, but gives up after `most_states`, which counts a state each time that it is reached.
    pub fn check(self, most_states: usize, threads: usize) -> Report {
        let begun = Instant::now();
        let (goals, setting) = (self.goals.clone(), self.setting.clone());
        let checker =
            self.checker().threads(threads).target_state_count(most_states).finish_when(HasDiscoveries::AnyFailures);
        let checker = checker.spawn_dfs().join();
        let took = begun.elapsed();
        let reached = goals.load(Ordering::Relaxed);
        let violation = checker.discoveries().into_values().next().and_then(|path| {
            let last = path.last_state().verdict()?;
            Some((last, path.into_actions()))
        });
        Report {
            states: checker.state_count(),
            unique: checker.unique_state_count(),
            depth: checker.max_depth(),
            took,
            complete: checker.state_count() < most_states && violation.is_none(),
            reached,
            missing: setting.missing(reached),
            violation,
        }
    }
}

impl Model for Mesh {
    type State = State;
    type Action = Move;

    fn init_states(&self) -> Vec<State> {
        vec![State::first(&self.setting)]
    }

    fn actions(&self, state: &State, moves: &mut Vec<Move>) {
        state.moves(moves);
    }

    fn next_state(&self, last: &State, action: Move) -> Option<State> {
        let mut next = last.clone();
        next.make(action);
        let goals = next.take_goals();
        if self.goals.load(Ordering::Relaxed) & goals != goals {
            self.goals.fetch_or(goals, Ordering::Relaxed);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("every invariant holds", |_, state: &State| state.verdict().is_none()),
            // Never satisfied, so that the search does not stop early.
            Property::sometimes("the search was given up", |_, _| false),
        ]
    }
}
