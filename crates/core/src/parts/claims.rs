//! The claims that wait for memory or for the engine, their order, and the last shortage of memory.

use crate::aside::Aside;
use crate::config::Config;
use crate::container::Container;
use crate::ids::{ActionId, ActionSpec};
use crate::parts::PerAction;
use crate::quota::Limit;
use crate::time::{Micros, Time};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Claims {
    queued: Vec<Claim>,
    /// Claims that wait for memory outside this node's dedicated share, before they are queued.
    outside_share: Vec<Claim>,
    /// When claims and room are looked at again.
    due_at: Option<Time>,
    shortage: Option<Shortage>,
    /// Until then, resumes go before starts.
    starts_yield_until: Aside<Time>,
    /// The action that was the last to need memory. It only explains evictions.
    room_for: Aside<Option<ActionId>>,
}

/// How many starts and resumes of one action are queued.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Claimed(u32);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Claim {
    pub(crate) action: ActionId,
    /// The stalled container that the claim is for. Otherwise it is for a start or a resume.
    pub(crate) grows: Option<u64>,
    /// The action's limit, or the rest of it for a growth.
    pub(crate) memory_mb: u64,
    /// The part of that which will be charged.
    pub(crate) charge_mb: u64,
    pub(crate) asked_at: Time,
    /// Like `asked_at`, but without the time for which it has waited behind starts. Its patience counts from here.
    pub(crate) counts_from: Time,
    /// Orders namespaces that hold the same memory: the one served longest ago has the lowest.
    pub(crate) turn: u64,
    pub(crate) outlook: Outlook,
    /// Otherwise its permit is only for a resume.
    pub(crate) may_start: bool,
    /// The limits within which its permit was lent.
    pub(crate) limits: Vec<(Limit, u64)>,
}

/// When a claim can expect its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Outlook {
    /// It is free, or the pauses and removals that free it take about this long.
    Coming(Micros),
    /// When runs have ended, in about this long.
    AfterRuns(Micros),
    /// Not soon: long runs hold it, or backlogs that owe the claim no turn.
    Unknown,
}

impl Claim {
    pub(crate) fn for_growth(number: u64, container: &Container, now: Time) -> Self {
        Self {
            action: container.action.clone(),
            grows: Some(number),
            memory_mb: container.gap_mb(),
            charge_mb: container.growth_mb(),
            asked_at: now,
            counts_from: now,
            turn: 0,
            outlook: Outlook::Unknown,
            may_start: false,
            limits: Vec::new(),
        }
    }

    /// Whether it is for one more running container of that action.
    pub(crate) fn adds_to(&self, name: &ActionId) -> bool {
        self.action == *name && self.grows.is_none()
    }

    fn begin_anew(&mut self, now: Time) {
        self.asked_at = now;
        self.counts_from = now;
    }
}

impl Outlook {
    pub(crate) fn is_coming(self) -> bool {
        matches!(self, Self::Coming(_))
    }

    pub(crate) fn wait_us(self) -> Option<Micros> {
        match self {
            Self::Coming(wait_us) | Self::AfterRuns(wait_us) => Some(wait_us),
            Self::Unknown => None,
        }
    }
}

/// The last time that a claim found too little free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Shortage {
    at: Time,
    memory_mb: u64,
}

impl Claimed {
    pub(crate) fn count(&self) -> u32 {
        self.0
    }
}

impl Claims {
    pub(crate) fn queued(&self) -> &[Claim] {
        &self.queued
    }

    pub(crate) fn outside_share(&self) -> &[Claim] {
        &self.outside_share
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Claim> {
        self.queued.iter().chain(&self.outside_share)
    }

    /// An action's queued starts and resumes.
    pub(crate) fn of<'c>(&'c self, name: &'c ActionId, claimed: &Claimed) -> impl Iterator<Item = &'c Claim> {
        self.queued.iter().filter(move |claim| claim.adds_to(name)).take(claimed.0 as usize)
    }

    /// The memory that is spoken for by claims which will soon be met.
    pub(crate) fn coming_mb(&self) -> u64 {
        self.queued.iter().filter(|claim| claim.outlook.is_coming()).map(|claim| claim.charge_mb).sum()
    }

    /// Otherwise they wait only for the engine.
    pub(crate) fn lack_memory(&self) -> bool {
        self.queued.iter().any(|claim| claim.outlook != Outlook::Coming(0))
    }

    pub(crate) fn has_growth(&self) -> bool {
        self.queued.iter().any(|claim| claim.grows.is_some())
    }

    pub(crate) fn room_for(&self) -> Option<&ActionId> {
        self.room_for.0.as_ref()
    }

    /// The claim that the action would make now.
    pub(crate) fn draft(&self, spec: &ActionSpec, now: Time) -> Claim {
        let sibling = self.queued.iter().find(|claim| claim.action.namespace() == spec.action.namespace());
        Claim {
            action: spec.action.clone(),
            grows: None,
            memory_mb: spec.memory_mb,
            charge_mb: spec.memory_mb,
            asked_at: now,
            counts_from: now,
            turn: sibling.map_or_else(|| self.next_turn(), |sibling| sibling.turn),
            outlook: Outlook::Unknown,
            may_start: true,
            limits: Vec::new(),
        }
    }

    /// After a shortage: the memory to keep free, and how long a container must be idle to be paused for it.
    ///
    /// That time is a hundredth of the time since the last shortage. Containers that all fit are therefore soon left
    /// alone, and under pressure about one claim in a hundred has to wait.
    pub(crate) fn watermark(&self, total_mb: u64, now: Time) -> Option<(u64, Micros)> {
        self.shortage.map(|shortage| (shortage.memory_mb.max(total_mb / 16), now.since(shortage.at) / 100))
    }

    /// When to look at the queued claims again: soon, because runs age and vetoes lapse.
    pub(crate) fn next_look(&self, now: Time, cfg: &Config) -> Time {
        let ends = self.queued.iter().map(|claim| claim.counts_from + cfg.max_memory_wait_us);
        ends.filter(|at| *at > now).fold(now + cfg.decide_interval_us, Time::min)
    }

    pub(crate) fn queue(&mut self, claim: Claim, now: Time, actions: &mut impl PerAction<Claimed>) {
        if let Some(claimed) = actions.of(&claim.action)
            && claim.grows.is_none()
        {
            claimed.0 += 1;
        }
        self.queued.push(Claim { asked_at: now, counts_from: now, ..claim });
    }

    /// Takes the claim at that place out of the queue.
    pub(crate) fn take(&mut self, at: usize, actions: &mut impl PerAction<Claimed>) -> Claim {
        let claim = self.queued.remove(at);
        if let Some(claimed) = actions.of(&claim.action)
            && claim.grows.is_none()
        {
            claimed.0 -= 1;
        }
        claim
    }

    pub(crate) fn hold_outside_share(&mut self, claim: Claim) {
        self.outside_share.push(claim);
    }

    pub(crate) fn take_outside_share(&mut self, at: usize) -> Claim {
        self.outside_share.remove(at)
    }

    pub(crate) fn sort<K: Ord>(&mut self, place_of: impl Fn(&Claim) -> K) {
        self.queued.sort_by_cached_key(place_of);
    }

    pub(crate) fn expect(&mut self, at: usize, outlook: Outlook, charge_mb: u64) {
        self.queued[at].charge_mb = charge_mb;
        self.queued[at].outlook = outlook;
    }

    /// Room has to be made for the claim at that place. Returns how long it has waited.
    pub(crate) fn note_shortage(&mut self, at: usize, now: Time) -> Option<Micros> {
        let claim = self.queued.get(at)?;
        self.shortage = Some(Shortage { at: now, memory_mb: claim.charge_mb });
        self.room_for.0 = Some(claim.action.clone());
        Some(now.since(claim.asked_at))
    }

    /// The room that is made ahead from now on replaces what this claim took.
    pub(crate) fn note_met(&mut self, claim: Claim) {
        self.room_for.0 = Some(claim.action);
    }

    /// A start has ended after so long. The resumes that it held up get as much time before the next.
    pub(crate) fn note_start(&mut self, took_us: Micros, now: Time) {
        for claim in self.queued.iter_mut().filter(|claim| matches!(claim.outlook, Outlook::AfterRuns(_))) {
            claim.counts_from = now.min(claim.counts_from + took_us);
            self.starts_yield_until.0 = now + took_us;
        }
    }

    pub(crate) fn starts_yield(&self, now: Time) -> bool {
        now < self.starts_yield_until.0
    }

    pub(crate) fn had_turn(&mut self, namespace: &str) {
        let turn = self.next_turn();
        self.queued.iter_mut().filter(|claim| claim.action.namespace() == namespace).for_each(|c| c.turn = turn);
    }

    /// The action gives a container up for a claim. Its own go to the back, or they would take the memory again.
    pub(crate) fn gave_way(&mut self, name: &ActionId, now: Time) {
        self.had_turn(name.namespace());
        self.queued.iter_mut().filter(|claim| claim.adds_to(name)).for_each(|claim| claim.begin_anew(now));
    }

    /// Like [`Self::gave_way`], for a limit or a dedicated share.
    pub(crate) fn gave_way_to_limit(&mut self, name: &ActionId, now: Time) {
        self.outside_share.iter_mut().filter(|claim| claim.action == *name).for_each(|claim| claim.begin_anew(now));
        self.room_for.0 = None;
    }

    /// Brings the next look forward to `at`. Returns false if one is due by then anyway.
    pub(crate) fn arm(&mut self, at: Time) -> bool {
        let is_sooner = self.due_at.is_none_or(|armed| armed > at);
        if is_sooner {
            self.due_at = Some(at);
        }
        is_sooner
    }

    /// True once for each look that is due.
    pub(crate) fn take_due(&mut self, now: Time) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }

    pub(crate) fn check<'a>(&self, actions: impl Iterator<Item = &'a Claimed>) -> Result<(), String> {
        let counted: usize = actions.map(|claimed| claimed.0 as usize).sum();
        let queued = self.queued.iter().filter(|claim| claim.grows.is_none()).count();
        if counted != queued {
            return Err(format!("{queued} claims are queued, counted {counted}"));
        }
        Ok(())
    }

    /// A turn after those of all claims that wait.
    fn next_turn(&self) -> u64 {
        self.queued.iter().map(|claim| claim.turn + 1).max().unwrap_or(0)
    }
}
