//! Calls whose time is known. Their container is held if that is cheaper than a start, and otherwise started just before them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Action, Node, Timer};
use crate::ids::{ActionId, ActionSpec};
use crate::policy::holding_pays;
use crate::time::{MS, Micros, SECOND, Time};

/// Times are rounded to this, which bounds their number.
const GRAIN_US: Micros = 100 * MS;
/// How long a call is still expected after its time.
const LINGER_US: Micros = 500 * MS;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Forecast {
    calls: BTreeSet<Time>,
    /// One own container is kept for the next call, or started for it.
    pub(super) keeps_one: bool,
}

impl Forecast {
    pub(super) fn next(&self) -> Option<Time> {
        self.calls.first().copied()
    }
}

impl Node {
    pub(super) fn handle_expected(&mut self, spec: Arc<ActionSpec>, in_us: Micros) {
        let (name, at) = (spec.action.clone(), Time((self.now + in_us).0 / GRAIN_US * GRAIN_US));
        self.learn_spec(spec);
        if self.actions.get_mut(&name).is_some_and(|action| action.forecast.calls.insert(at)) {
            self.follow_forecast(&name);
        }
    }

    pub(super) fn follow_forecast(&mut self, name: &ActionId) {
        let now = self.now;
        let Some(action) = self.actions.get_mut(name) else { return };
        action.forecast.calls.retain(|at| now < *at + LINGER_US);
        let action = &self.actions[name];
        let next = action.forecast.next();
        let starts_at = next.map(|at| at - (2 * self.start_us(action) + SECOND));
        let keeps_one = starts_at.is_some_and(|at| at <= now)
            && (self.staying(action).next().is_some() || self.peers.owners(action.hash).next().is_none());
        let containers = action.containers.clone();
        self.actions.change(name, |action| action.forecast.keeps_one = keeps_one);
        containers.iter().for_each(|number| self.arm_idle(*number));
        if let Some(at) = starts_at.filter(|at| now < *at).or(next.map(|at| at + LINGER_US)) {
            self.arm(at, Timer::Forecast(name.clone()));
        }
        self.touch(name);
    }

    /// Whether one of the action's own containers should stay for an expected call.
    pub(super) fn holds_for_forecast(&self, action: &Action) -> bool {
        action
            .forecast
            .next()
            .is_some_and(|at| action.forecast.keeps_one || holding_pays(at.since(self.now), self.start_us(action)))
    }
}
