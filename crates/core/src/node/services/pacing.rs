//! Sets how many slots of each own container are open: its capacity, or none while others answer much sooner or better.

use crate::capacity::{Latest, SHORTEST_US};
use crate::container::{Container, Run, Standing};
use crate::ids::{ActionId, RunId};
use crate::node::services::healing::standing;
use crate::node::views::Copies;
use crate::node::{Action, Node, Timer};
use crate::parts::pool::ContainerPool;
use crate::price::Sample;
use crate::time::{MS, Micros, SECOND, Time};

/// An outlier's quickest recent run takes so many times as long as the slowest of most other containers.
const OUTLIER_FACTOR: u64 = 2;
/// An outlier rests for so many times its run, within these bounds, and then gets one run to show itself.
const RUNS_RESTED: u64 = 20;
const LEAST_REST_US: Micros = 2 * SECOND;
const LONGEST_REST_US: Micros = 30 * SECOND;

impl Node {
    /// The run has just been answered, and was no stream.
    pub(in crate::node) fn learn_from_run(&mut self, number: u64, id: RunId, run: &Run) {
        let others = self.pool.runs_begun_since(id) / self.env.processors.calls_at_once();
        let Some(container) = self.pool.get_mut(number) else { return };
        let before = container.capacity();
        let Some(work_us) = container.learn_from(run, others, self.now) else { return };
        let has_new_capacity = container.capacity() != before;
        if work_us >= SHORTEST_US
            && let Some(action) = self.actions.get(&container.action)
            && action.throughput.0.is_current(self.now)
        {
            let working = self.copies().working(action);
            self.actions.change(&self.pool[number].action, |it| it.throughput.0.add(work_us, working, self.now));
        }
        self.follow_pace(number, has_new_capacity);
    }

    fn follow_pace(&mut self, number: u64, has_new_capacity: bool) {
        let container = &self.pool[number];
        let pace = &container.pace.0;
        let is_due = pace.is_outlier || self.now.since(pace.reviewed_at) >= self.cfg().decide_interval_us;
        if container.slots == 1 || !(has_new_capacity || is_due) || self.is_outdated(number) {
            return;
        }
        let name = container.action.clone();
        let run_us = pace.mean.value().unwrap_or(0);
        // A peer's quote may have replaced the price by one without a capacity.
        let is_unpriced = pace.capacity.is_own()
            && container.capacity().is_some()
            && self.actions.get(&name).is_some_and(|action| self.costs().capacity(action).is_none());
        if has_new_capacity || is_unpriced {
            self.env.prices.add_sample(
                name.price_key(),
                Sample::Capacity { slots: container.capacity().unwrap_or(0), run_us },
                &mut self.env.effects,
            );
        } else if container.capacity().is_some() && pace.latest.is_telling() && !pace.is_outlier {
            self.env.prices.add_sample(name.price_key(), Sample::Work(run_us), &mut self.env.effects);
        }
        self.review_limits(&name);
    }

    pub(in crate::node) fn limits_due(&mut self, name: &ActionId) {
        self.review_limits(name);
        self.touch(name);
    }

    pub(in crate::node) fn review_limits(&mut self, name: &ActionId) {
        let Some(action) = self.actions.get(name) else { return };
        let capacity = self.costs().capacity(action);
        let usual_us = usual_run_us(action, self.copies());
        let now = self.now;
        let standings =
            action.current(&self.pool).map(|(number, container)| (number, standing(action, container, self.copies())));
        for (number, standing) in Vec::from_iter(standings) {
            let Some(container) = self.pool.get_mut(number) else { continue };
            container.vitals.0.standing = standing;
            let pace = &mut container.pace.0;
            pace.reviewed_at = now;
            pace.capacity.inherit(capacity);
            let quickest_us = pace.latest.iter().take(Latest::TELLING).min().unwrap_or(0);
            pace.is_outlier = pace.latest.is_telling() && usual_us.is_some_and(|us| quickest_us > OUTLIER_FACTOR * us);
            let rest_us = (RUNS_RESTED * quickest_us).clamp(LEAST_REST_US, LONGEST_REST_US);
            let rests_until = pace.relieved_until.max(if pace.is_outlier { pace.ended_at + rest_us } else { Time(0) });
            pace.limit = if now < rests_until || matches!(standing, Standing::Doubted | Standing::Ejected) {
                Some(0)
            } else if pace.is_outlier || standing == Standing::OnProbation {
                Some(1)
            } else {
                pace.capacity.thinned_to(now).or(pace.capacity.slots())
            };
            if now < rests_until {
                // On whole seconds, so that there is one timer.
                self.timers.arm(now.next_beat(SECOND), Timer::Limits(name.clone()));
            }
            if self.pool[number].takes_work() && !self.pool[number].leases().is_empty() {
                self.close_leased_slots(number);
                // That may have ended its last lease.
                self.arm_idle(number);
            }
        }
    }

    /// Takes back the idle leased slots that are not open, or that connections have taken.
    pub(in crate::node) fn close_leased_slots(&mut self, number: u64) {
        if let Some(closed @ 1..) = self.pool.get(number).map(Container::closed_slots) {
            self.free_slots(number, closed);
        }
        if self.pool.get(number).is_some_and(Container::is_overbooked) {
            self.free_slots(number, 1);
        }
    }
}

impl Action {
    /// See [`Advert::run_ms`](crate::output::Advert::run_ms).
    pub(in crate::node) fn advertised_run_ms(&self, now: Time, pool: &ContainerPool) -> u32 {
        if self.spec.concurrency == 1 {
            return 0;
        }
        let warm = self.current(pool).filter(|(_, container)| container.takes_work());
        warm.filter_map(|(_, container)| container.run_ms(now)).max().unwrap_or(0)
    }
}

/// The time within which half of the mesh's warm containers have ended their recent runs. So at most half are outliers.
fn usual_run_us(action: &Action, copies: Copies<'_>) -> Option<Micros> {
    let warm = action.current(copies.pool).filter(|(_, container)| container.slots > 1 && container.takes_work());
    let own = warm.map(|(_, container)| (container.run_ms(copies.now), 1));
    let of_peers = copies.owners(action).map(|(_, a)| ((a.run_ms > 0).then_some(a.run_ms), u64::from(a.warm)));
    let mut all = Vec::from_iter(own.chain(of_peers));
    all.sort_unstable_by_key(|(run_ms, _)| run_ms.unwrap_or(u32::MAX));
    let mut left = all.iter().map(|(_, containers)| containers).sum::<u64>().div_ceil(2);
    let (run_ms, _) = all.into_iter().find(|(_, containers)| {
        left = left.saturating_sub(*containers);
        left == 0
    })?;
    Some(u64::from(run_ms?) * MS)
}
