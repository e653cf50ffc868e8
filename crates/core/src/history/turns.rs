//! The checker's account of the claims that wait, and of the containers that owe them a turn.

use std::collections::BTreeMap;

use super::ledger::Life;
use super::table::Container;
use super::{Fact, Record};
use crate::container::Lifecycle;
use crate::ids::ActionId;
use crate::input::RunEnd;
use crate::output::IntentEnd;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Turns {
    /// For each action, the number of its claims and the memory of one.
    claims: BTreeMap<ActionId, (u32, u64)>,
    /// Containers that have ended a run while an action starved, and that action. Any move of memory voids the debts.
    pub(super) owed: BTreeMap<u64, ActionId>,
}

impl Life {
    /// Applies a record that has been applied to its container.
    pub(super) fn apply_to_turns(&mut self, record: &Record) {
        match &record.what {
            Fact::StartQueued { action, memory_mb } => {
                self.turns.claims.entry(action.clone()).or_insert((0, *memory_mb)).0 += 1;
            }
            Fact::StartLeft { action, .. } => {
                self.turns.claims.entry(action.clone()).and_modify(|(count, _)| *count -= 1);
                self.turns.claims.retain(|_, (count, _)| *count > 0);
                self.turns.owed.retain(|_, starved| starved != action);
            }
            // A claim uses the paused container that it is about to resume.
            Fact::Closed { intent, end: IntentEnd::Used, .. } => {
                let is_claimed =
                    |c: &Container| c.state == Lifecycle::Paused && self.turns.claims.contains_key(&c.action);
                if let Some(container) = self.containers.get_mut(&intent.container.number).filter(|c| is_claimed(c)) {
                    container.closing = None;
                }
            }
            Fact::Opened { .. } | Fact::Moved { .. } | Fact::Gone { .. } | Fact::Lowers { .. } => {
                self.turns.owed.clear()
            }
            Fact::RunEnded { container, end: RunEnd::Answered, .. } if !self.turns.claims.is_empty() => {
                let holder = self.containers.get(container).filter(|holder| self.has_had_turn(holder, record));
                let starved = holder.and_then(|holder| self.starved_beside(holder)).cloned();
                self.turns.owed.extend(starved.map(|action| (*container, action)));
            }
            _ => {}
        }
    }

    /// The action of a container whose run this record ends, and an action that starves beside it.
    pub(super) fn rivals(&self, record: &Record) -> Option<(&ActionId, &ActionId)> {
        let Fact::RunEnded { container, .. } = &record.what else { return None };
        let holder = self.containers.get(container)?;
        Some((&holder.action, self.starved_beside(holder)?))
    }

    fn has_had_turn(&self, holder: &Container, record: &Record) -> bool {
        let (asked_at, warm_at) = holder.woke.0;
        let is_over = |turn_us| record.at >= warm_at + warm_at.since(asked_at).max(turn_us);
        holder.state == Lifecycle::Warm && holder.runs.is_empty() && self.premises.turn_us.is_some_and(is_over)
    }

    /// An action that would fit in the holder's place, and has nothing running, nor memory on its way.
    fn starved_beside(&self, holder: &Container) -> Option<&ActionId> {
        let all = || self.containers.values();
        let is_settled =
            |c: &Container| c.round.is_none() && !c.lowers && matches!(c.state, Lifecycle::Warm | Lifecycle::Paused);
        let free_mb = self.premises.memory_mb.saturating_sub(all().map(|c| c.charge_mb).sum());
        let is_starved = |action: &ActionId| {
            let between_actions = action.namespace() == holder.action.namespace();
            let is_its = |c: &Container| match between_actions {
                true => c.action == *action,
                false => c.action.namespace() == action.namespace(),
            };
            !all().any(|c| c.state == Lifecycle::Warm && is_its(c))
        };
        // A holder that is charged by its use has the rest of its limit in what is free or paused, as far as that goes.
        let paused_mb: u64 = all().filter(|c| c.state == Lifecycle::Paused).map(|c| c.charge_mb).sum();
        let place_mb = holder.memory_mb.min(holder.charge_mb + free_mb + paused_mb);
        let mut claims = self.turns.claims.iter().filter(|(_, (_, mb))| (free_mb + 1..=place_mb).contains(mb));
        claims.find(|(action, _)| is_starved(action)).map(|(action, _)| action).filter(|_| all().all(is_settled))
    }
}
