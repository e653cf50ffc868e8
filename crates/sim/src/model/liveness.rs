//! The liveness check: every path must end in a quiescent state. Without it the `at_rest` checks of A4 and L7, which
//! run only in quiescent states, say little.
//!
//! Faults and calls are bounded, so an infinite path must contain a cycle. A depth-first search looks for one. It also
//! checks the invariants in every state, and reports a state that has no moves but is not quiescent.

use std::collections::HashMap;

use embermesh_core::history::Violation;

use super::{Goal, Mesh, Move, State};

/// How the search ended.
#[derive(Debug, Clone)]
pub enum Paths {
    /// Every path ends in a quiescent state, and every state satisfies every invariant.
    End {
        states: usize,
        /// Coverage goals that were missed. If there are any, the search proves nothing.
        missing: Vec<Goal>,
    },
    /// This path contains a cycle.
    Cycle(Vec<Move>),
    /// This path leads to a violation.
    Violation(Violation, Vec<Move>),
    /// The search gave up after so many different states.
    TooMany(usize),
}

/// A state on the path, and its untried moves.
struct Step {
    state: State,
    fingerprint: u64,
    came_by: Option<Move>,
    moves: Vec<Move>,
}

impl Mesh {
    pub fn paths(&self, most_states: usize) -> Paths {
        let first = Step::new(State::first(&self.setting), None);
        if let Some(violation) = first.state.verdict() {
            return Paths::Violation(violation, Vec::new());
        }
        // The value is true while the state is on the current path.
        let mut on_path = HashMap::from([(first.fingerprint, true)]);
        let mut path = vec![first];
        let mut reached = 0;
        while let Some(step) = path.last_mut() {
            let Some(next) = step.moves.pop() else {
                on_path.insert(step.fingerprint, false);
                path.pop();
                continue;
            };
            let mut state = step.state.clone();
            state.make(next.clone());
            reached |= state.take_goals();
            let visited = on_path.get(&state.fingerprint()).copied();
            if visited == Some(false) {
                continue;
            }
            let step = Step::new(state, Some(next));
            if visited == Some(true) {
                return Paths::Cycle(moves_of(path, step));
            }
            if let Some(violation) = step.state.verdict() {
                return Paths::Violation(violation, moves_of(path, step));
            }
            on_path.insert(step.fingerprint, true);
            path.push(step);
            if on_path.len() > most_states {
                return Paths::TooMany(on_path.len());
            }
        }
        Paths::End { states: on_path.len(), missing: self.setting.missing(reached) }
    }
}

impl Step {
    fn new(state: State, came_by: Option<Move>) -> Self {
        let mut moves = Vec::new();
        state.moves(&mut moves);
        Self { fingerprint: state.fingerprint(), state, came_by, moves }
    }
}

fn moves_of(path: Vec<Step>, last: Step) -> Vec<Move> {
    path.into_iter().chain([last]).filter_map(|step| step.came_by).collect()
}
