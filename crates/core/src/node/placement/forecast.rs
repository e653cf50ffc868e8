//! Calls whose time is known. Their container is held if that is cheaper than a start, and otherwise started just before them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ids::{ActionId, ActionSpec};
use crate::node::placement::ahead::better_host;
use crate::node::views::Costs;
use crate::node::{Node, Timer};
use crate::policy::VetoReason;
use crate::time::{MS, Micros, SECOND, Time};

/// The times of expected calls are rounded to this, which bounds their number.
const GRAIN_US: Micros = 100 * MS;
/// How long a call is still expected after its time.
const LINGER_US: Micros = 500 * MS;
/// A call is expected from this long before its container would have to start. The driver repeats its news within this time.
pub const FORECAST_US: Micros = 30 * SECOND;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Forecast {
    /// The expected calls, by their time.
    calls: BTreeMap<Time, ExpectedCall>,
    /// One own container is kept for the next call, or started for it.
    pub(in crate::node) keeps_one: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ExpectedCall {
    /// When the call stops being expected.
    until: Time,
    reason: VetoReason,
}

impl Forecast {
    pub(in crate::node) fn next(&self) -> Option<(Time, VetoReason)> {
        self.calls.first_key_value().map(|(at, call)| (*at, call.reason))
    }
}

impl Node {
    pub(in crate::node) fn handle_expected(&mut self, spec: Arc<ActionSpec>, in_us: Micros, reason: VetoReason) {
        let start_us = self.env.prices.get(spec.action.price_key()).map_or(0, |price| price.start_us);
        // A retry or a step may never come, which is worth the risk only for a slow start.
        if in_us > FORECAST_US + lead_us(start_us)
            || (reason != VetoReason::Tick && start_us < self.cfg().slow_start_us)
        {
            return;
        }
        let name = spec.action.clone();
        let at = Time((self.now + in_us).0 / GRAIN_US * GRAIN_US);
        // A step's time is only an estimate.
        let until = at + LINGER_US + if reason == VetoReason::Sequence { in_us } else { 0 };
        self.learn_spec(spec);
        let call = ExpectedCall { until, reason };
        if self.actions.get_mut(&name).is_some_and(|action| action.forecast.calls.insert(at, call).is_none()) {
            self.follow_forecast(&name);
        }
    }

    pub(in crate::node) fn follow_forecast(&mut self, name: &ActionId) {
        let now = self.now;
        let Some(action) = self.actions.get_mut(name) else { return };
        action.forecast.calls.retain(|_, call| now < call.until);
        let action = &self.actions[name];
        let next = action.forecast.calls.first_key_value().map(|(at, call)| (*at, call.until));
        let starts_at = next.map(|(at, _)| at - lead_us(self.costs().start_us(action)));
        let is_due = starts_at.is_some_and(|at| at <= now);
        let containers = action.containers.clone();
        let is_here = action.staying(&self.pool).next().is_some() || action.claims.count() > 0;
        let is_missing = is_due && !is_here && self.peers.owners(action.hash).next().is_none();
        let is_asked = is_missing
            && self.costs().is_slow(action)
            && (self.copies().starts_asked(action).any(|(_, starts)| starts > 0)
                || action.asked.is_reserving()
                || self.start_at(better_host(action, Micros::MAX, self.starts()), name));
        self.actions
            .change(name, |action| action.forecast.keeps_one = (is_due && is_here) || (is_missing && !is_asked));
        containers.iter().for_each(|number| self.arm_idle(*number));
        let again = is_asked.then(|| now + self.cfg().news_within_us());
        if let Some(at) =
            starts_at.filter(|at| now < *at).into_iter().chain(again).chain(next.map(|(_, until)| until)).min()
        {
            self.timers.arm(at, Timer::Forecast(name.clone()));
        }
        self.touch(name);
    }
}

/// How long before a call its container is started.
fn lead_us(start_us: Micros) -> Micros {
    start_us + start_us.min(start_us / 4 + SECOND) + SECOND
}

/// How soon a sequence's next step comes, once this one has begun.
pub(in crate::node) fn step_in_us(after: &ActionId, costs: Costs<'_>) -> Micros {
    let quoted = || Some(costs.prices.get(after.price_key())?.run_us);
    costs.estimates.service(after).or_else(quoted).unwrap_or(0).min(FORECAST_US)
}
