//! How much of this node's memory can be had, and how soon. `needs` says how much a claim takes, `victims` what paused
//! containers are worth, `reclaim` which go for it, `copies` what a further copy may not take,
//! and `turns` which busy ones give way.

mod copies;
mod needs;
mod reclaim;
mod turns;
mod victims;

pub(in crate::node) use self::needs::{Ahead, Need};
pub(in crate::node) use self::reclaim::Pauses;
pub(in crate::node) use self::turns::Holdings;
pub(in crate::node) use self::victims::Victim;

use super::Costs;
use crate::config::Config;
use crate::container::{Cause, Container, Lifecycle};
use crate::ids::{CellKind, NodeId};
use crate::node::action::{Action, Actions};
use crate::output::{IntentKind, Room};
use crate::parts::cells::Cells;
use crate::parts::claims::{Claim, Claims, Outlook};
use crate::parts::peer_view::PeerView;
use crate::parts::pool::ContainerPool;
use crate::parts::swap::Swap;
use crate::policy::KeepAlive;
use crate::pressure::{Pressure, Processors};
use crate::quota::Quotas;
use crate::time::{Micros, SECOND, Time};

/// To spare this many paused containers beyond the first, a claim waits for as long as its own start takes.
/// Without such a wait, each burst would empty the pool (decision 0021).
const VICTIMS_PER_START: u64 = 8;
/// To spare paused containers, a claim waits for at most `max_memory_wait` divided by this.
const SPARE_PAUSED_DIVISOR: u64 = 10;
/// To spare containers in use, a claim waits for this many times their starts, which are only estimates.
const RESTARTS_WAITED: u64 = 2;
/// It waits for runs for at most `max_memory_wait` divided by this. After that the runs need the memory more.
const SPARE_IN_USE_DIVISOR: u64 = 2;
/// A program that takes this long to exit counts as busy.
const SLOW_EXIT_US: Micros = SECOND;

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Memory<'n> {
    pub(in crate::node) id: &'n NodeId,
    pub(in crate::node) now: Time,
    pub(in crate::node) cfg: &'n Config,
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) processors: &'n Processors,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) cells: &'n Cells,
    pub(in crate::node) claims: &'n Claims,
    pub(in crate::node) swap: &'n Swap,
    pub(in crate::node) quotas: &'n Quotas,
    pub(in crate::node) peers: &'n PeerView,
    pub(in crate::node) keep: &'n dyn KeepAlive,
}

/// What a container does with its charge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum Usage {
    /// It runs calls, has calls waiting, stays on, is coming up, is stalled, or is stuck in the engine.
    Busy,
    /// It is warm, and nothing runs in it or waits for it.
    Idle,
    /// A pause or a removal is under way, which frees this much.
    Leaving(u64),
    /// Only a removal frees its charge. That holds for an idle one that never pauses too.
    Paused,
}

/// The node's memory, with its swap, by how soon it can be had.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct Survey {
    pub(in crate::node) free_mb: u64,
    /// Free when the pauses, removals and lowerings of allowances under way have ended.
    pub(in crate::node) coming_mb: u64,
    /// Free when all idle containers are paused too.
    pub(in crate::node) ready_mb: u64,
    /// Free when all containers but the busy ones are removed.
    pub(in crate::node) unused_mb: u64,
    /// The part of that which a container can count on to grow. An idle function's charge is none of it, since a call
    /// needs no claim to make it busy.
    pub(in crate::node) spare_mb: u64,
}

impl<'n> Memory<'n> {
    pub fn room(&self) -> Room {
        Room { pressure: self.processors.pressure, ..self.room_for(None) }
    }

    /// The room for any container, or for one of that limit: then only with the losses of the evictions that it needs.
    /// Room in the swap costs nothing, but does not count as ready. So a new container goes where memory is free.
    pub(in crate::node) fn room_for(&self, limit_mb: Option<u64>) -> Room {
        let survey = self.survey();
        let claimed_mb = self.claims.coming_mb();
        let unused_mb = survey.unused_mb.min(self.cfg.memory_mb + claimed_mb);
        let victim = self.pool.paused().next().filter(|_| self.swap.room_mb() == 0);
        let idle_s = victim.map_or(0, |(_, victim)| self.now.since(victim.idle_since) / SECOND);
        Room {
            ready_mb: self.ready_mb(&survey).saturating_sub(self.swap.room_mb()),
            unused_mb: unused_mb.saturating_sub(claimed_mb),
            total_mb: self.cfg.memory_mb,
            costly_mb: self.costly_mb(&Survey { unused_mb, ..survey }, limit_mb.map_or(u64::MAX, |mb| mb + claimed_mb)),
            // Rounded down to a power of two, so that it seldom changes.
            idle_s: idle_s.checked_ilog2().map_or(0, |bits| 1 << bits),
            paging: self.swap.paging(self.pool.charged_mb(), self.cfg),
            swaps: self.swap.room_mb() > 0 && self.ready_mb(&survey) >= self.cfg.memory_mb / Room::SWAPS_DIVISOR,
            ..Room::default()
        }
    }

    /// What a new container can have without an eviction.
    pub(in crate::node) fn ready_mb(&self, survey: &Survey) -> u64 {
        survey.ready_mb.saturating_sub(self.claims.coming_mb() + self.pool.slack_mb(self.cfg.memory_mb))
    }

    /// The bound on all charges.
    pub(in crate::node) fn capacity_mb(&self) -> u64 {
        self.cfg.memory_mb + self.swap.room_mb()
    }

    /// The charges beyond that bound, after the swap has shrunk.
    pub(in crate::node) fn excess_mb(&self) -> u64 {
        self.pool.charged_mb().saturating_sub(self.capacity_mb())
    }

    /// The memory that no container is charged. What stem cells hold counts as free, unless they are stuck.
    pub(in crate::node) fn free_mb(&self) -> u64 {
        self.capacity_mb().saturating_sub(self.pool.charged_mb() + self.cells.stuck_mb(self.now))
    }

    /// The memory that neither a container nor a cell holds, except the cell that a start of this kind would take.
    pub(in crate::node) fn vacant_mb(&self, kind: Option<CellKind>) -> u64 {
        let own_mb = self.cells.next_mb(kind);
        (self.capacity_mb() + own_mb).saturating_sub(self.pool.charged_mb() + self.cells.charged_mb())
    }

    pub(in crate::node) fn survey(&self) -> Survey {
        let mut busy_mb = self.cells.stuck_mb(self.now);
        let mut idle_mb = 0;
        let mut leaving_mb = 0;
        let mut running_mb = busy_mb;
        for (_, container) in self.pool.active() {
            let usage = self.usage(container);
            if usage == Usage::Busy || !(container.is_service() || container.is_frozen) {
                running_mb += container.charge_mb;
            }
            let lowering_mb = container.charge_mb - container.lowered_mb();
            leaving_mb += lowering_mb;
            match usage {
                Usage::Busy => busy_mb += container.lowered_mb(),
                Usage::Idle => idle_mb += container.frees_mb(IntentKind::Pause).saturating_sub(lowering_mb),
                Usage::Leaving(frees_mb) => leaving_mb += frees_mb.saturating_sub(lowering_mb),
                Usage::Paused => {}
            }
        }
        let free_mb = self.free_mb();
        let unused_mb = self.capacity_mb().saturating_sub(busy_mb);
        Survey {
            free_mb,
            coming_mb: free_mb + leaving_mb,
            ready_mb: free_mb + leaving_mb + idle_mb,
            unused_mb,
            spare_mb: self.capacity_mb().saturating_sub(running_mb),
        }
    }

    pub(in crate::node) fn usage(&self, container: &Container) -> Usage {
        let intent = container.intent.as_ref();
        let going = intent.filter(|intent| container.unused() && (intent.urgent() || intent.awaits_engine));
        match (container.state(), going) {
            // Claims make other room rather than wait for a program that is slow to end.
            _ if container.is_exiting(self.now) && self.now.since(container.since) >= SLOW_EXIT_US => Usage::Busy,
            (Lifecycle::Removing, _) if !container.is_stuck(self.now) => Usage::Leaving(container.charge_mb),
            (Lifecycle::Pausing, _) if self.costs.is_under_way(container) => {
                Usage::Leaving(container.frees_mb(IntentKind::Pause))
            }
            (Lifecycle::Warm | Lifecycle::Paused, Some(intent)) => Usage::Leaving(container.frees_mb(intent.kind)),
            // An operator's round runs its course.
            _ if intent.is_some_and(|intent| !matches!(intent.cause, Cause::Idle | Cause::Offer)) => Usage::Busy,
            (Lifecycle::Paused, _) => Usage::Paused,
            _ if container.streams() > 0 || container.is_stalled() || container.workload.stays_on() => Usage::Busy,
            // A container that was woken without a request gets its turn too.
            _ if self.now < container.turn_ends.min(container.work.0.held_until) => Usage::Busy,
            (Lifecycle::Warm, _)
                if container.busy_since().is_none() && self.actions.calls_waiting(&container.action) == 0 =>
            {
                if container.never_pauses {
                    Usage::Paused
                } else {
                    Usage::Idle
                }
            }
            _ => Usage::Busy,
        }
    }

    /// When a claim can have what it needs, behind the claims ahead of it.
    ///
    /// One running container displaces many paused ones. So a claim first waits a little for a run that is about to end,
    /// the longer the more containers it would evict.
    pub(in crate::node) fn outlook(
        &self,
        claim: &Claim,
        need: &Need,
        ahead: Ahead,
        survey: &Survey,
        holdings: &Holdings,
    ) -> Outlook {
        let Some(action) = self.actions.get(&claim.action) else { return Outlook::Unknown };
        let start_us = self.costs.start_us(action);
        let total_mb = need.free_mb(ahead);
        if total_mb <= survey.free_mb && need.spare_mb(ahead) <= survey.spare_mb {
            return Outlook::Coming(0);
        } else if need.spare_mb(ahead) > survey.unused_mb {
            return self.outlook_after_runs(claim, need.spare_mb(ahead) - survey.unused_mb, holdings);
        } else if total_mb <= survey.ready_mb {
            return Outlook::Coming(self.costs.resume_us(action));
        }
        // A stalled call waits only for one that has grown before it, and may give that memory back.
        let has_grown = |c: &Container| c.allowance.kept_until.is_some() && !c.is_stalled() && c.busy_since().is_some();
        if claim.grows.is_some() && !self.busy().any(|(_, container)| has_grown(container)) {
            return Outlook::Coming(self.cfg.urgent_window_us);
        }
        let short_mb = total_mb - survey.ready_mb;
        // The claims ahead will run in the same memory, one after the other.
        let runs_us = self.runs_free(claim, short_mb.min(need.charge_mb), holdings).map(|(runs_us, _)| runs_us);
        // A claim ahead is about to become a run, which may be a short one.
        let is_behind = ahead.charged_mb > 0;
        // One more start would only slow the others down, and the end of one brings a victim that is seldom called.
        let is_start = claim.grows.is_none() && need.paused.is_none();
        if is_start
            && self.has_starts_for_all_processors()
            && self.awaits_start(claim, holdings)
            && self.restarts_us(short_mb) > 0
        {
            return Outlook::AfterRuns(runs_us.unwrap_or(start_us));
        }
        // A container keeps what it holds when its start or its run ends, so no wait spares the victims for that part.
        let passing_mb = ahead.charged_mb + self.busy().map(|(_, c)| c.frees_mb(IntentKind::Pause)).sum::<u64>();
        let anyway_us = if claim.grows.is_none() { self.restarts_us(short_mb.saturating_sub(passing_mb)) } else { 0 };
        let restarts_us = self.restarts_us(short_mb).saturating_sub(anyway_us);
        if let Some(wait_us) = runs_us.or(is_behind.then_some(start_us.min(restarts_us)))
            && self.spares_in_use(claim, wait_us, restarts_us, holdings)
        {
            return Outlook::AfterRuns(wait_us);
        }
        let more_victims = (short_mb - 1).checked_div(self.pool.mean_paused_mb()).unwrap_or(0);
        // A call that will start cold is slow enough already.
        let least_us = if self.resumable(action).next().is_some() { self.cfg.urgent_window_us } else { 0 };
        let price_us = least_us + more_victims * start_us / VICTIMS_PER_START;
        let patience_us = price_us.min(self.cfg.max_memory_wait_us / SPARE_PAUSED_DIVISOR);
        let left_us = (claim.asked_at + patience_us).since(self.now);
        match runs_us {
            _ if left_us == 0 => Outlook::Coming(self.cfg.urgent_window_us),
            Some(runs_us) if runs_us < left_us => Outlook::AfterRuns(runs_us),
            _ if is_behind => Outlook::AfterRuns(left_us.min(start_us)),
            // The action's own runs may still work its backlog off.
            _ if holdings.of_action(&claim.action) > 0 && claim.grows.is_none() => Outlook::AfterRuns(left_us),
            _ => Outlook::Coming(self.cfg.urgent_window_us),
        }
    }

    fn has_starts_for_all_processors(&self) -> bool {
        let starts = self.pool.active().filter(|(_, container)| container.is_starting()).count() as u32;
        self.processors.latest == Pressure::Saturated && 100 * starts >= self.processors.available_percent
    }

    /// For a claim that lacks what only busy containers can give.
    pub(in crate::node) fn outlook_after_runs(&self, claim: &Claim, short_mb: u64, holdings: &Holdings) -> Outlook {
        self.runs_free(claim, short_mb, holdings).map_or(Outlook::Unknown, |(runs_us, _)| Outlook::AfterRuns(runs_us))
    }

    /// Whether a claim waits so long, rather than evict containers in use that take `restarts_us` to start again. An
    /// eviction then only ever causes quicker starts than the one that held the memory, so the starts die down.
    fn spares_in_use(&self, claim: &Claim, wait_us: Micros, restarts_us: Micros, holdings: &Holdings) -> bool {
        let worth_us = RESTARTS_WAITED * restarts_us;
        let patience_us = worth_us.min(self.cfg.max_memory_wait_us / SPARE_IN_USE_DIVISOR);
        wait_us < worth_us && (self.now.since(claim.counts_from) < patience_us || self.awaits_start(claim, holdings))
    }

    /// The outlook of a claim that the action would make now.
    pub(in crate::node) fn outlook_for(&self, action: &Action) -> Outlook {
        let claim = self.claims.draft(&action.spec, self.now);
        let survey = self.survey();
        let need = self.need_of(&claim, action.claims.count() as usize);
        if let Some(short_mb) = self.copy_lacks_mb(&claim, &need) {
            return self.outlook_after_runs(&claim, short_mb, &self.holdings());
        }
        let ahead = Ahead { charged_mb: self.claims.coming_mb(), ..Ahead::default() };
        if need.free_mb(ahead) + need.gap_mb <= survey.free_mb {
            return Outlook::Coming(0);
        }
        self.outlook(&claim, &need, ahead, &survey, &self.holdings())
    }

    /// How long a new claim of the action would wait for memory.
    pub(in crate::node) fn memory_wait_us(&self, action: &Action) -> Micros {
        self.outlook_for(action).wait_us().unwrap_or(self.cfg.max_memory_wait_us)
    }

    /// The action's paused containers: first those that visitors or their own work wait for, and the sleepers last. A peer can't have one
    /// whose removal has the last word.
    pub(in crate::node) fn resumable(self, action: &'n Action) -> impl Iterator<Item = (u64, &'n Container)> {
        // A claim without a backlog is for one more container to keep warm.
        let is_ahead = action.claims.count() > 0
            && action.lacks_warmth(self.pool, self.now)
            && self.actions.calls_waiting(&action.spec.action) == 0;
        let paused = move |is_awaited| {
            action.current(self.pool).filter(move |(number, c)| {
                c.state() == Lifecycle::Paused
                    && self.is_awaited(action, *number, c) == is_awaited
                    && (action.queue.count_all() > 0 || c.may_lend())
            })
        };
        let others = move |is_asleep| paused(false).filter(move |(_, c)| !is_ahead && c.is_asleep() == is_asleep);
        paused(true).chain(others(false)).chain(others(true))
    }

    /// How many of those containers are waited for.
    pub(in crate::node) fn awaited_paused(&self, action: &Action) -> usize {
        self.resumable(action).take_while(|(number, c)| self.is_awaited(action, *number, c)).count()
    }

    fn is_awaited(&self, action: &Action, number: u64, container: &Container) -> bool {
        container.work.0.wants_resume || action.awaits(self.id, number)
    }

    pub(in crate::node) fn has_unclaimed_paused(&self, action: &Action) -> bool {
        self.resumable(action).nth(action.claims.count() as usize).is_some()
    }

    /// Charges include headroom, so the kernel must also have begun to page.
    pub(in crate::node) fn is_overfilled(&self) -> bool {
        self.swap.room_mb() > 0 && self.pool.charged_mb() > self.cfg.memory_mb && self.pool.swap_mb() > 0
    }

    /// The sum of the containers' charges, without what is in swap or would go there.
    pub fn used_mb(&self) -> u64 {
        self.pool.charged_mb().saturating_sub(self.pool.swap_mb()).min(self.cfg.memory_mb)
    }

    /// How many stem cells are ready, and what all are charged.
    pub fn cells(&self) -> (usize, u64) {
        (self.cells.ready(), self.cells.charged_mb())
    }

    pub fn is_saturated(&self) -> bool {
        self.processors.is_saturated()
    }
}
