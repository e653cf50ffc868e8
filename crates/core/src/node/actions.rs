//! Actions that become known here, get a newer revision, are deleted, or fall out of use.

use std::sync::Arc;

use super::services::workers::awaits_replacement;
use super::{HomeStep, Node, Timer};
use crate::ids::{ActionId, ActionSpec, Revision};
use crate::output::{Denial, EndCause, Refusal};
use crate::parts::backlog::Search;

impl Node {
    pub(super) fn handle_changed(&mut self, spec: Arc<ActionSpec>) {
        self.want_cells(&spec, 0);
        self.env.apps.on_published(&spec, self.now);
        let name = spec.action.clone();
        self.end_one_offs(&name);
        let asks = &spec.constraints;
        // An action that is not in use on this node needs no state beyond the registry.
        if self.actions.contains_key(&name) || asks.min_warm > 0 || asks.tried_on.is_some() {
            self.learn_spec(spec);
            self.follow_trial(&name);
        }
    }

    /// Retires the containers that may have an earlier value of the secret.
    pub(super) fn handle_secret(&mut self, namespace: &str, secret: &String) {
        for name in self.actions.in_namespace(namespace) {
            if self.actions[&name].spec.constraints.secrets.contains(secret) {
                self.replace_containers(&name, EndCause::SecretChanged);
            }
        }
    }

    /// Retires all containers of the action, also those that are still starting. Its calls get new ones.
    pub(super) fn replace_containers(&mut self, name: &ActionId, cause: EndCause) {
        let Some(action) = self.actions.get(name) else { return };
        let instances = action.has_crew().then(|| action.staying(&self.pool).count() as u32);
        for number in Vec::from_iter(action.containers.iter().copied()) {
            self.note_end_cause(number, cause);
        }
        // The change may mend a start that keeps failing.
        self.actions.change(name, |action| action.warmth.forget_failures());
        self.env.revivals.forget_tries(name, self.now);
        self.revoke_all(name, |_| true);
        // Instances start again where they ran, without waiting for gossip to show that they are missing.
        if let Some(instances) = instances {
            self.want_containers(name, instances);
        }
        self.touch(name);
    }

    /// The state for an action, made or brought to the newer revision.
    pub(super) fn learn_spec(&mut self, spec: Arc<ActionSpec>) {
        self.want_tenure_for(&spec);
        match self.actions.get(&spec.action) {
            None => {
                self.actions.add(spec.clone());
                self.promote_trial(&spec.action);
                if spec.constraints.min_warm > 0 {
                    self.place_again(&spec.action);
                }
            }
            Some(action) if action.spec.revision < spec.revision => {
                let name = spec.action.clone();
                let Some((old, published)) = self.actions.revise(spec) else { return };
                // Claims were costed with the old revision's memory.
                self.drop_claims_of(&name);
                let Some(action) = self.actions.get(&name) else { return };
                // The denials applied to the old revision.
                self.backlog.change_searches(&action.queue, Search::forget_denials);
                let outdated: Vec<u64> = action.containers.iter().copied().collect();
                for number in outdated {
                    let new = &self.actions[&name].spec;
                    match self.pool.get(number).filter(|container| container.revision < new.revision) {
                        Some(container) if awaits_replacement(container, new) => self.recall_all(number),
                        Some(_) => self.retire(number),
                        None => {}
                    }
                }
                self.advertiser().withdraw(old, published);
                self.promote_trial(&name);
                self.abandon_switch(&name);
                self.follow_trial(&name);
                self.recount(&name);
                self.share_out_warmth(&name);
                self.touch(&name);
            }
            Some(_) => {}
        }
    }

    pub(super) fn handle_deleted(&mut self, action: &ActionId, revision: &Revision) {
        self.env.prices.void_action(action, &mut self.env.effects);
        self.end_one_offs(action);
        if self.env.apps.get(action).is_none_or(|app| app.spec.revision < *revision) {
            self.env.apps.remove(action);
        }
        if self.actions.get(action).is_some_and(|state| state.spec.revision < *revision) {
            self.end_action(action);
            self.abandon_switch(action);
        }
    }

    pub(super) fn end_action(&mut self, action: &ActionId) {
        let Some(state) = self.actions.get_mut(action) else { return };
        state.deleted = true;
        let waiting = state.queued();
        let containers: Vec<u64> = state.containers.iter().copied().collect();
        for activation in waiting {
            self.queueing().refuse(activation, Refusal::Deleted);
        }
        self.deny_all_waiting(action, Denial::UnknownAction);
        self.drop_claims_of(action);
        for container in containers {
            self.retire(container);
        }
        self.touch(action);
    }

    /// Drops the state of an action that this node has nothing to do with any more.
    pub(super) fn forget_if_unused(&mut self, action: &ActionId) {
        let Some(state) = self.actions.get_mut(action) else { return };

        let unused = state.queue.is_empty()
            && state.containers.is_empty()
            && state.held.is_empty()
            && state.switch.is_none()
            && !state.asked.is_reserving()
            && state.waiting.is_empty()
            && !state.has_visitors()
            && state.claims.count() == 0
            && (state.spec.constraints.min_warm == 0 || state.deleted)
            && state.published.is_none()
            && state.warmth.asked(self.now) == 0
            && state.forecast.next().is_none()
            && state.home == HomeStep::Unasked
            // A dispatched activation may still return to the queue.
            && !self.backlog.has_any_of(action)
            && !self.env.revivals.has(action);
        if !unused {
            return;
        }
        // Vetoes rely on the arrival forecast, so keep the state while the forecast can still cause one.
        let forecast_until = self.env.estimates.gap(action).map(|(_, last)| last + 2 * self.env.cfg.max_hold_us);
        let rests_until = state.starts_rest_until.filter(|_| state.spec.is_service());
        match forecast_until
            .max(rests_until)
            .max(state.unfit_until)
            .max(state.gone_news_until)
            .max(state.warmth.declines_until)
        {
            Some(until) if self.now < until => {
                if !std::mem::replace(&mut state.forget_armed, true) {
                    self.timers.arm(until, Timer::Forget(action.clone()));
                }
            }
            _ => {
                self.actions.remove(action);
                self.drop_claims_of(action);
            }
        }
    }
}
