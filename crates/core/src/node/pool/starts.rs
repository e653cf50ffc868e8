//! Whether a container of an action may be started here, and its start.

use crate::container::Container;
use crate::ids::ActionId;
use crate::node::leases::reserve::MOST_STARTERS;
use crate::node::{Action, Node};
use crate::output::{Event, Fit, Output, Refusal};
use crate::time::{Micros, SECOND};

/// An action gets no new start while this many of its removals, begun within `STUCK_LATELY_US`, are stuck.
const MOST_STUCK: usize = 2;
const STUCK_LATELY_US: Micros = 60 * SECOND;

impl Node {
    /// Whether a container of the action could ever be started here.
    pub(in crate::node) fn may_start(&self, name: &ActionId) -> bool {
        let Some(action) = self.actions.get(name) else { return false };
        let rests = action.starts_rest_until.is_some_and(|until| self.now < until);
        // Containers that a hung engine can't remove keep their memory, so limit the rate of new starts.
        let lately = |c: &&Container| c.is_stuck(self.now) && self.now.since(c.since) < STUCK_LATELY_US;
        let stuck = self.pool.of(&action.containers).map(|(_, c)| c).filter(lately);
        let rests = rests || stuck.count() >= MOST_STUCK;
        !rests
            && !self.actions.awaits_switch(action)
            && !action.awaits_release(&self.pool)
            && !self.copies().has_local_data(action)
            && self.hosts().belongs_here(&action.spec)
            && !self.drains(name)
            && !self.is_unfit(name)
    }

    /// Whether a service's starts rest for a moment, which its requests wait out.
    pub(in crate::node) fn restarts_soon(&self, name: &ActionId) -> bool {
        let rests = |action: &Action| action.starts_rest_until.is_some_and(|until| self.now < until);
        self.actions.get(name).is_some_and(|action| action.spec.is_service() && rests(action))
    }

    /// A service has failed to start at a peer. Refuses the requests that no other node can be expected to serve.
    pub(in crate::node) fn on_start_failed_at_peer(&mut self, name: &ActionId) {
        self.note_failed_start(name);
        let Some(action) = self.actions.get(name) else { return };
        self.backlog.change_searches(&action.queue, |search| search.failed_starts += 1);
        let has_container =
            self.worth_waiting(name) || self.copies().owners(action).any(|(_, advert)| advert.has_copy());
        if has_container || self.own_fit(action) > Fit::Busy {
            return;
        }
        let starters = self.hosts().starters(action).count().min(MOST_STARTERS);
        let has_tried_all = |id: &_| self.backlog.get(*id).is_some_and(|it| it.search.failed_starts >= starters);
        for id in Vec::from_iter(action.queue.values().copied().filter(has_tried_all)) {
            self.refuse(id, Refusal::InitFailed);
        }
    }

    /// Whether this host lacks what the action needs, as its last start here has shown, or is too sick for it.
    pub(in crate::node) fn is_unfit(&self, name: &ActionId) -> bool {
        self.actions.get(name).is_some_and(|action| {
            action.unfit_until.is_some_and(|until| self.now < until) || self.hosts().shuns(&self.id, &action.spec)
        })
    }

    /// Starts a container, and returns its number. The caller has checked that there is room.
    pub(in crate::node) fn begin_start(&mut self, name: &ActionId) -> Option<u64> {
        let action = self.actions.get(name)?;
        let spec = action.spec.clone();
        let hash = action.hash;
        let cause = self.cold_cause(action);
        let allowance_mb = self.memory().first_allowance_mb(action);
        let is_first = action.staying(&self.pool).next().is_none();
        // A peer that asked for the start reports its cause.
        if !action.queue.is_empty() {
            self.note(Event::ColdStart { action: name.clone(), at: self.id.clone(), cause: cause.clone() });
        }
        self.env.evictions.forget(hash);
        let cell = self.bind_cell(&spec, is_first);
        let (number, head_start_us) = cell.unwrap_or_else(|| (self.pool.next_number(), 0));
        let mut container =
            Container::new(name.clone(), spec.revision.clone(), spec.concurrency, spec.memory_mb, self.now);
        container.start.cause = Some(cause);
        container.start.began_at = self.now - head_start_us;
        container.start.head_start_us.0 = head_start_us;
        container.allowance.mb = allowance_mb;
        container.charge_mb = allowance_mb;
        self.add_container(number, container);
        self.trials.note_start(name);
        self.actions.change(name, |action| action.replacements.0.started_at = self.now);
        self.note(Event::ContainerStarting { container: number, action: name.clone() });
        let action = name.clone();
        let revision = spec.revision.clone();
        self.emit(Output::StartContainer {
            container: number,
            action,
            revision,
            from_cell: cell.is_some(),
            allowance_mb,
        });
        Some(number)
    }
}
