//! A node's own containers, and the memory that they are charged.
//!
//! A node may have thousands of paused containers, so `active` lists all others. An eviction walks through the paused
//! ones, and so does the report of the node's room.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, Index};

use crate::container::{Cause, Container, Lease, Lifecycle, OpenIntent, STUCK_CALL_US};
use crate::ids::{ActionId, ActivationId, Epoch, Fence, RunId};
use crate::output::IntentKind;
use crate::parts::PerAction;
use crate::time::{Micros, Time};
use crate::usage::Usage;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct ContainerPool {
    containers: BTreeMap<u64, Container>,
    /// Index of the containers that are not paused, or have an open intent.
    active: BTreeSet<u64>,
    /// Index of the paused containers by their value.
    by_value: BTreeSet<(u64, u64)>,
    /// The sum of the containers' charges.
    charged_mb: u64,
    /// The sum of what they have in swap.
    swap_mb: u64,
    /// Runs of containers that failed, until each is reported as ended. Own runs have their activation.
    voided: BTreeMap<RunId, Option<ActivationId>>,
    /// The highest value of an evicted container.
    eviction_clock: u64,
    /// Namespace of the container that was paused or removed last: the next one has its turn.
    last_commit: String,
    counters: Counters,
}

/// The numbers of one action's containers, of any revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Containers(BTreeSet<u64>);

/// Numbers that grow and are never used twice in one epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Counters {
    container: u64,
    fence: u64,
    run: u64,
}

impl ContainerPool {
    pub(crate) fn get(&self, number: u64) -> Option<&Container> {
        self.containers.get(&number)
    }

    /// For slots, leases, vetoes and timers, which the container guards itself. Its action, state, charge, swap and
    /// value, and whether it has an intent, are indexed here, and must change through the pool.
    pub(crate) fn get_mut(&mut self, number: u64) -> Option<&mut Container> {
        self.containers.get_mut(&number)
    }

    /// Like [`Self::get_mut`], for a container that may be gone.
    pub(crate) fn change(&mut self, number: u64, change: impl FnOnce(&mut Container)) {
        if let Some(container) = self.get_mut(number) {
            change(container);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Container)> {
        self.containers.iter().map(|(number, container)| (*number, container))
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.containers.keys().copied()
    }

    pub(crate) fn containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.values()
    }

    /// An action's containers, oldest first.
    pub(crate) fn of<'p>(&'p self, own: &'p Containers) -> impl Iterator<Item = (u64, &'p Container)> {
        own.iter().filter_map(|number| Some((*number, self.get(*number)?)))
    }

    /// All containers except the paused ones that are at rest.
    pub(crate) fn active(&self) -> impl Iterator<Item = (u64, &Container)> {
        self.active.iter().filter_map(|number| Some((*number, self.get(*number)?)))
    }

    /// The paused containers, the least valuable first.
    pub(crate) fn paused(&self) -> impl DoubleEndedIterator<Item = (u64, &Container)> + Clone {
        self.by_value.iter().filter_map(|(_, number)| Some((*number, self.get(*number)?)))
    }

    /// The runs whose end has not been reported, those of failed containers included.
    pub(crate) fn runs(&self) -> impl Iterator<Item = RunId> {
        self.containers().flat_map(|container| container.runs().keys()).chain(self.voided.keys()).copied()
    }

    /// For an open run of a failed container, its activation if that is this node's.
    pub(crate) fn voided(&self, run: RunId) -> Option<Option<ActivationId>> {
        self.voided.get(&run).copied()
    }

    pub(crate) fn charged_mb(&self) -> u64 {
        self.charged_mb
    }

    pub(crate) fn swap_mb(&self) -> u64 {
        self.swap_mb
    }

    /// The mean charge of a paused container; 0 if there is none.
    pub(crate) fn mean_paused_mb(&self) -> u64 {
        let awake = self.active().filter(|(_, container)| container.state() != Lifecycle::Paused);
        let paused_mb = self.charged_mb - awake.map(|(_, container)| container.charge_mb).sum::<u64>();
        paused_mb.checked_div(self.by_value.len() as u64).unwrap_or(0)
    }

    /// The memory that is kept clear of paused containers beside the busy ones: enough for the next to be paused. A node
    /// that holds only a few can't spare that.
    pub(crate) fn slack_mb(&self, total_mb: u64) -> u64 {
        let mean_mb = self.mean_paused_mb();
        if (1..=total_mb / 16).contains(&mean_mb) { mean_mb.max(total_mb / 100) } else { 0 }
    }

    /// Containers that the engine makes now.
    pub(crate) fn starting(&self) -> usize {
        self.active()
            .filter(|(_, container)| container.state() == Lifecycle::Starting && !container.start.awaits_code)
            .count()
    }

    /// Pauses and removals that the engine is busy with; one that is stuck does not hold the others up.
    pub(crate) fn engine_calls(&self, now: Time) -> usize {
        let busy = self.active().filter(|(_, c)| matches!(c.state(), Lifecycle::Pausing | Lifecycle::Removing));
        busy.filter(|(_, c)| now.since(c.since) < STUCK_CALL_US && !c.is_exiting(now)).count()
    }

    /// Intents to remove a container that are not urgent.
    pub(crate) fn open_removals(&self) -> usize {
        let open = self.active().filter_map(|(_, container)| container.intent.as_ref());
        open.filter(|i| i.kind == IntentKind::Remove && !i.urgent()).count()
    }

    /// The container whose intent the engine carries out next.
    pub(crate) fn next_commit(&self) -> Option<u64> {
        let is_due =
            |c: &Container| c.intent.as_ref().is_some_and(|i| i.awaits_engine) && (c.unused() || !c.gives_way());
        let waiting = self.active().filter(|(_, container)| is_due(container));
        let turn = |container: &Container| {
            let namespace = container.action.namespace();
            (container.intent.as_ref().map(|i| i.kind), namespace <= self.last_commit.as_str(), namespace.to_owned())
        };
        waiting.min_by_key(|(number, container)| (turn(container), *number)).map(|(number, _)| number)
    }

    /// For a container or a stem cell.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.counters.container += 1;
        self.counters.container
    }

    /// That number, unless it may have been given.
    pub(crate) fn next_number_from(&mut self, least: u64) -> u64 {
        self.counters.container = self.counters.container.max(least.saturating_sub(1));
        self.next_number()
    }

    pub(crate) fn next_fence(&mut self, epoch: Epoch) -> Fence {
        self.counters.fence += 1;
        Fence { epoch, counter: self.counters.fence }
    }

    pub(crate) fn next_run(&mut self) -> RunId {
        self.counters.run += 1;
        RunId(self.counters.run)
    }

    /// Rises with each run and each container.
    pub(crate) fn beginnings(&self) -> u64 {
        self.counters.run + self.counters.container
    }

    pub(crate) fn active_count(&self) -> usize {
        self.active.len()
    }

    pub(crate) fn runs_begun_since(&self, run: RunId) -> u64 {
        self.counters.run - run.0
    }

    /// Adds a container that is coming up. The caller has checked that its charge fits.
    pub(crate) fn add(&mut self, number: u64, mut container: Container, actions: &mut impl PerAction<Containers>) {
        // A guess that is too high would evict in vain.
        container.paused_mb = self.mean_paused_mb().min(container.memory_mb / 16).max(1);
        self.charged_mb += container.charge_mb;
        self.swap_mb += container.swap_mb;
        if let Some(own) = actions.of(&container.action) {
            own.0.insert(number);
        }
        self.containers.insert(number, container);
        self.update_active(number);
    }

    /// Takes a container out, unless its removal was never begun.
    pub(crate) fn remove(&mut self, number: u64, actions: &mut impl PerAction<Containers>) -> Option<Container> {
        self.get(number).filter(|container| container.state() == Lifecycle::Removing)?;
        let container = self.containers.remove(&number)?;
        self.charged_mb -= container.charge_mb;
        self.swap_mb -= container.swap_mb;
        self.active.remove(&number);
        if let Some(own) = actions.of(&container.action) {
            own.0.remove(&number);
        }
        Some(container)
    }

    /// Gives a trial's container to the published action, whose first call finds it warm.
    pub(crate) fn promote(&mut self, number: u64, to: &ActionId, actions: &mut impl PerAction<Containers>) {
        let Some(container) = self.containers.get_mut(&number) else { return };
        if let Some(own) = actions.of(&container.action) {
            own.0.remove(&number);
        }
        if let Some(own) = actions.of(to) {
            own.0.insert(number);
        }
        (container.action, container.fresh) = (to.clone(), None);
    }

    /// Returns the state before, or `None` if the move is illegal. A container that is now paused needs [`Self::rank`].
    pub(crate) fn transition(&mut self, number: u64, to: Lifecycle, now: Time, turn_us: Micros) -> Option<Lifecycle> {
        let container = self.containers.get_mut(&number)?;
        let from = container.state();
        let asked_at = if from == Lifecycle::Initializing { container.start.began_at } else { container.since };
        container.transition(to, now).ok()?;
        if to == Lifecycle::Warm {
            // A turn lasts at least as long as it took to begin.
            container.turn_ends = now + now.since(asked_at).max(turn_us);
        }
        if let Some(value) = container.worth.value.take() {
            self.by_value.remove(&(value, number));
        }
        self.update_active(number);
        Some(from)
    }

    /// Gives a paused container its place in the order of eviction.
    pub(crate) fn rank(&mut self, number: u64, value: u64, loss_us: Micros, in_use_until: Time) {
        let Some(container) = self.get_mut(number).filter(|c| c.state() == Lifecycle::Paused) else { return };
        container.worth.loss_us.0 = loss_us;
        container.worth.in_use_until.0 = in_use_until;
        if let Some(before) = container.worth.value.replace(value) {
            self.by_value.remove(&(before, number));
        }
        self.by_value.insert((value, number));
    }

    /// Returns whether the charge has changed. The caller has checked that a rise fits.
    pub(crate) fn charge(&mut self, number: u64, charge_mb: u64, now: Time) -> bool {
        let Some(container) = self.containers.get_mut(&number).filter(|c| c.charge_mb != charge_mb) else {
            return false;
        };
        self.charged_mb = self.charged_mb - container.charge_mb + charge_mb;
        container.meter(now);
        container.charge_mb = charge_mb;
        true
    }

    pub(crate) fn note_swap(&mut self, number: u64, swap_mb: u64, now: Time) {
        let Some(container) = self.containers.get_mut(&number) else { return };
        self.swap_mb = self.swap_mb - container.swap_mb + swap_mb;
        container.meter(now);
        container.swap_mb = swap_mb;
    }

    /// Opens a round, unless one is open or an earlier veto still holds that counts for this one.
    pub(crate) fn open_round(
        &mut self,
        number: u64,
        kind: IntentKind,
        cause: Cause,
        window_us: Micros,
        now: Time,
    ) -> Option<&OpenIntent> {
        let container = self.containers.get_mut(&number)?;
        if container.intent.is_some() || (now < container.rounds.hold_until && !cause.insists() && !cause.asks_heir()) {
            return None;
        }
        let (round, kept_too_long) = container.rounds.open();
        container.vetoed_by.0.clear();
        self.active.insert(number);
        Some(container.intent.insert(OpenIntent {
            round,
            kind,
            cause,
            window_us,
            closes_at: now + window_us,
            vetoes: Default::default(),
            last_word: (kept_too_long && !cause.asks_heir()) || cause.insists(),
            awaits_engine: false,
        }))
    }

    pub(crate) fn end_round(&mut self, number: u64) -> Option<OpenIntent> {
        let intent = self.get_mut(number)?.intent.take()?;
        self.update_active(number);
        Some(intent)
    }

    /// The container's intent is carried out, so its namespace has had its turn. Returns whether that evicts a paused one.
    pub(crate) fn note_commit(&mut self, number: u64) -> bool {
        let Some(container) = self.containers.get(&number) else { return false };
        self.last_commit = container.action.namespace().to_owned();
        let evicted = container.worth.value.filter(|_| container.intent.as_ref().is_some_and(OpenIntent::urgent));
        self.eviction_clock = self.eviction_clock.max(evicted.unwrap_or(0));
        evicted.is_some()
    }

    /// Resets the container's age for eviction.
    pub(crate) fn note_use(&mut self, number: u64) -> Option<&Container> {
        let container = self.containers.get_mut(&number)?;
        container.worth.eviction_clock = self.eviction_clock;
        Some(container)
    }

    /// Ends the leases of a failed container and returns them. Its runs are remembered until [`Self::end_voided`].
    pub(crate) fn void(&mut self, number: u64, now: Time) -> BTreeMap<Fence, Lease> {
        let Some(container) = self.get_mut(number) else { return BTreeMap::new() };
        container.meter(now);
        let (leases, runs) = container.void();
        // Those over their time-out have been reported.
        let open = runs.into_iter().filter(|(_, run)| !run.overdue);
        self.voided.extend(open.map(|(id, run)| (id, run.own_activation())));
        leases
    }

    /// Returns the activation of an own run.
    pub(crate) fn end_voided(&mut self, run: RunId) -> Option<ActivationId> {
        self.voided.remove(&run)?
    }

    /// Adds what the containers have used since the last call.
    pub(crate) fn read_meters(&mut self, usage: &mut Usage, now: Time) {
        for container in self.containers.values_mut() {
            usage.actions.entry(container.action.published()).or_default().add(std::mem::take(container.meter(now)));
        }
    }

    pub(crate) fn check<'a>(&self, epoch: Epoch, actions: impl Iterator<Item = &'a Containers>) -> Result<(), String> {
        let (mut charged_mb, mut active, mut paused) = (0, 0, 0);
        for (number, container) in &self.containers {
            container.check().map_err(|e| format!("container {number}: {e}"))?;
            if container.leases().keys().any(|f| f.epoch != epoch || f.counter > self.counters.fence) {
                return Err(format!("L2_fence_monotonic: container {number} has a lease that was not granted here"));
            }
            charged_mb += container.charge_mb;
            let is_paused = container.state() == Lifecycle::Paused;
            let is_active = is_active(container);
            (active, paused) = (active + usize::from(is_active), paused + usize::from(is_paused));
            if is_active != self.active.contains(number) || is_paused != container.worth.value.is_some() {
                return Err(format!("container {number} is indexed wrongly"));
            }
        }
        if (active, paused) != (self.active.len(), self.by_value.len()) {
            return Err("the indexes of containers list some that are gone".to_owned());
        }
        if actions.map(|own| own.len()).sum::<usize>() != self.containers.len() {
            return Err("the index of containers by action is out of date".to_owned());
        }
        if self.containers().map(|container| container.swap_mb).sum::<u64>() != self.swap_mb {
            return Err(format!("swap is not the {} MB that were counted", self.swap_mb));
        }
        if charged_mb != self.charged_mb {
            return Err(format!("memory is {charged_mb} MB, counted {} MB", self.charged_mb));
        }
        Ok(())
    }

    fn update_active(&mut self, number: u64) {
        if self.get(number).is_some_and(is_active) {
            self.active.insert(number);
        } else {
            self.active.remove(&number);
        }
    }
}

fn is_active(container: &Container) -> bool {
    container.state() != Lifecycle::Paused || container.intent.is_some()
}

impl Index<u64> for ContainerPool {
    type Output = Container;

    fn index(&self, number: u64) -> &Container {
        &self.containers[&number]
    }
}

impl Deref for Containers {
    type Target = BTreeSet<u64>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
