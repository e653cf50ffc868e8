//! One pass over the queue of claims, which gives each its outlook. Memory that is on its way to a claim is reserved for
//! it, and a claim that has no prospect holds up no other.

use std::collections::BTreeMap;

use super::reclaim::Plan;
use crate::ids::{ActionId, CellKind};
use crate::node::views::{Ahead, Copies, Holdings, Memory, Need, Starts, Survey};
use crate::node::{Action, Node};
use crate::parts::claims::{Claim, Outlook};

/// A start is put off for a peer's container for at most this many times its own length.
const STARTS_DEFERRED: u64 = 2;
/// It is put off for at most this much of `max_memory_wait`, which leaves the time to make room.
const DEFERRED_PERCENT: u64 = 80;

pub(in crate::node) enum Next {
    /// The claim at this place can be met now, with this paused container or a new one.
    Meet {
        at: usize,
        paused: Option<u64>,
    },
    Wait(Plan),
}

/// The node's memory, and what the claims so far have reserved of it.
struct Pass {
    survey: Survey,
    holdings: Holdings,
    plan: Plan,
    ahead: Ahead,
    /// What they will get from runs that end. Later claims need not leave it free.
    from_runs_mb: u64,
    /// How many more starts the engine may begin.
    free_starts: usize,
    starts_yield: bool,
    /// The starts and resumes so far, by action.
    earlier: BTreeMap<ActionId, usize>,
}

impl Node {
    /// Stops at the first claim that can be met now.
    pub(in crate::node) fn plan(&mut self) -> Next {
        let mut pass = Pass::new(self.memory());
        let has_copy = |action: &Action| action.current(&self.pool).any(|(_, container)| container.state().is_copy());
        self.claims.sort(|claim| {
            pass.holdings.place_of(claim, pass.starts_yield && !self.actions.get(&claim.action).is_some_and(has_copy))
        });
        for at in 0..self.claims.queued().len() {
            match pass.consider(at, self.starts()) {
                (need, None) => return Next::Meet { at, paused: need.paused },
                (need, Some(outlook)) => self.claims.expect(at, outlook, need.charge_mb),
            }
        }
        Next::Wait(pass.plan)
    }
}

impl Pass {
    fn new(memory: Memory<'_>) -> Self {
        Self {
            survey: memory.survey(),
            holdings: memory.holdings(),
            plan: Plan::default(),
            ahead: Ahead::default(),
            from_runs_mb: 0,
            free_starts: memory.cfg.parallel_starts.saturating_sub(memory.pool.starting()),
            starts_yield: memory.claims.starts_yield(memory.now),
            earlier: BTreeMap::new(),
        }
    }

    /// What the claim at that place needs, and its outlook. It has none if it can be met now.
    fn consider(&mut self, at: usize, starts: Starts<'_>) -> (Need, Option<Outlook>) {
        let memory = starts.memory;
        let claim = &memory.claims.queued()[at];
        let nth = self.earlier.entry(claim.action.clone()).or_insert(0);
        let need = memory.need_of(claim, *nth);
        *nth += usize::from(claim.grows.is_none());
        let is_start = claim.grows.is_none() && need.paused.is_none();
        if is_start && may_defer_to_peer(claim, starts.copies) && memory.is_crowded_by(&need, &self.survey) {
            return (need, Some(Outlook::Unknown));
        }
        if let Some(short_mb) = memory.copy_lacks_mb(claim, &need) {
            return (need, Some(memory.outlook_after_runs(claim, short_mb, &self.holdings)));
        }
        let may_begin = !is_start || (self.free_starts > 0 && starts.may_start(&claim.action));
        let kind = if is_start { memory.actions.get(&claim.action).and_then(|a| a.spec.cell_kind()) } else { None };
        let ahead = self.ahead_now();
        if may_begin && need.free_mb(ahead) <= memory.vacant_mb(kind) && need.spare_mb(ahead) <= self.survey.spare_mb {
            return (need, None);
        }
        let mut outlook = self.outlook(memory, claim, &need);
        if may_begin && outlook != Outlook::Unknown {
            self.free_starts -= usize::from(is_start);
            self.plan.first.get_or_insert(at);
            self.reserve(memory, claim, &need, kind, outlook);
        } else if outlook == Outlook::Unknown && (self.starts_yield || memory.awaits_start(claim, &self.holdings)) {
            outlook = self.outlook_far_back(memory, claim, &need);
        }
        (need, Some(outlook))
    }

    /// What the claims so far will take of the memory that no run holds.
    fn ahead_now(&self) -> Ahead {
        Ahead { charged_mb: self.ahead.charged_mb - self.from_runs_mb, ..self.ahead }
    }

    /// What only busy containers can give to these claims and one more.
    fn short_mb(&self, need: &Need) -> u64 {
        need.spare_mb(self.ahead).saturating_sub(self.survey.unused_mb)
    }

    fn outlook(&self, memory: Memory<'_>, claim: &Claim, need: &Need) -> Outlook {
        let outlook_behind = |ahead| memory.outlook(claim, need, ahead, &self.survey, &self.holdings);
        let outlook = outlook_behind(self.ahead_now());
        let awaits_further_runs = !outlook.is_coming() && self.from_runs_mb > 0 && self.short_mb(need) > 0;
        if awaits_further_runs { outlook_behind(self.ahead) } else { outlook }
    }

    /// For a claim that is far back in a queue that moves. No memory is kept for it yet.
    fn outlook_far_back(&self, memory: Memory<'_>, claim: &Claim, need: &Need) -> Outlook {
        let alone = memory.outlook(claim, need, Ahead::default(), &self.survey, &self.holdings);
        alone.wait_us().map_or(Outlook::Unknown, Outlook::AfterRuns)
    }

    fn reserve(&mut self, memory: Memory<'_>, claim: &Claim, need: &Need, kind: Option<CellKind>, outlook: Outlook) {
        let charged_mb = need.free_mb(self.ahead);
        self.plan.pause_for_mb = charged_mb;
        self.plan.spare_mb = need.spare_mb(self.ahead);
        // A pause may free less than was expected, and timers evict nobody.
        let is_for_timers = need.paused.is_some_and(|number| memory.pool[number].wakes_gently())
            && memory.actions.calls_waiting(&claim.action) == 0;
        if outlook.is_coming() && !is_for_timers {
            self.plan.remove_for_mb = need.free_mb(self.ahead_now());
            if memory.is_for_further_copy(claim, need) {
                self.plan.for_copies_mb += need.free_mb(Ahead::default());
            }
            let cell = memory.cells.of(kind).find(|cell| !self.plan.pinned.contains(cell));
            self.plan.pinned.extend(need.paused.or(cell));
        } else if let short_mb @ 1.. = self.short_mb(need)
            && let Some((_, freed_mb)) = memory.runs_free(claim, short_mb, &self.holdings)
        {
            self.from_runs_mb = freed_mb.min(charged_mb);
        }
        self.ahead = Ahead {
            charged_mb,
            gap_mb: self.ahead.gap_mb.max(need.gap_mb),
            pinned_mb: self.ahead.pinned_mb + need.held_mb,
        };
    }
}

/// Whether a start that would crowd this node is put off, because a peer's container will do for its calls. That
/// container may wait behind a start itself. If each such wait caused another start, the mesh would never settle.
fn may_defer_to_peer(claim: &Claim, copies: Copies<'_>) -> bool {
    let Some(action) = copies.actions.get(&claim.action) else { return false };
    let most_us = copies.cfg.max_memory_wait_us * DEFERRED_PERCENT / 100;
    copies.now.since(claim.counts_from) < (STARTS_DEFERRED * copies.costs.start_us(action)).min(most_us)
        && copies.peer_will_do(action)
}
