//! How the start of a container begins. `views::starts` says whether it may.

use crate::container::Container;
use crate::ids::ActionId;
use crate::node::Node;
use crate::node::calls::causes::cold_cause;
use crate::node::leases::reserve::MOST_STARTERS;
use crate::output::{Event, Fit, Output, Refusal};

impl Node {
    /// A service has failed to start at a peer. Refuses the requests that no other node can be expected to serve.
    pub(in crate::node) fn on_start_failed_at_peer(&mut self, name: &ActionId) {
        self.queueing().note_failed_start(name);
        let Some(action) = self.actions.get(name) else { return };
        self.backlog.change_searches(&action.queue, |search| search.failed_starts += 1);
        let has_container =
            self.starts().worth_waiting(name) || self.copies().owners(action).any(|(_, advert)| advert.has_copy());
        if has_container || self.starts().own_fit(action) > Fit::Busy {
            return;
        }
        let starters = self.hosts().starters(action).count().min(MOST_STARTERS);
        let has_tried_all = |id: &_| self.backlog.get(*id).is_some_and(|it| it.search.failed_starts >= starters);
        for id in Vec::from_iter(action.queue.values().copied().filter(has_tried_all)) {
            self.queueing().refuse(id, Refusal::InitFailed);
        }
    }

    /// Starts a container, and returns its number. The caller has checked that there is room.
    pub(in crate::node) fn begin_start(&mut self, name: &ActionId) -> Option<u64> {
        let action = self.actions.get(name)?;
        let spec = action.spec.clone();
        let hash = action.hash;
        let cause = cold_cause(action, &self.backlog, &self.env.evictions, self.copies());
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
