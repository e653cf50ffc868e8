//! Keeps all instances of a worker running, and those of a server that is always on.
//!
//! Every node reads the same [`Crew`] from the adverts, and does its own part of what follows from it. Permits keep the number
//! of instances from being exceeded, so the nodes need not agree exactly.
//!
//! | the crew | what happens |
//! | --- | --- |
//! | lacks instances | they are dealt out to the nodes and zones that have the fewest, and start together |
//! | has *outdated* ones, of an earlier revision | one node after the other replaces its own, a batch at a time |
//! | is spread unevenly | the node with the most ends a batch, which is then dealt out |
//! | keeps crashing at some node | nothing is replaced or moved |

mod crew;

use self::crew::Crew;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionId, ActionSpec};
use crate::node::views::{Copies, Starts};
use crate::node::{Action, Node};
use crate::output::EndCause;
use crate::parts::pool::ContainerPool;
use crate::placement::WorkloadKind;
use crate::quota::Limit;
use crate::time::{Micros, SECOND, Time};

/// A node waits for so many times `news_within` for each node before it, which may be unable to start an instance.
const NEWS_PER_TURN: u64 = 2;
/// An update goes on after so long without a start or an end. Some instances may have no room, or no advert.
const STANDSTILL_US: Micros = 20 * SECOND;
/// How long the spread has to be uneven before instances move, so that a node which comes and goes gets none.
const UNEVEN_US: Micros = 15 * SECOND;
/// Each move that brings its instances back to the same node doubles that time, up to 17 hours.
const MOST_DOUBLINGS: u32 = 12;
/// A worker has no check. Its trial lasts so long beyond the 3 s of any start, since one often fails at its first connection.
const PROBATION_US: Micros = 4 * SECOND;

/// Why a service that stays on does not have all its instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortfall {
    /// A server with local data has only that container.
    LocalData,
    /// Instances of its newest revision keep crashing, or failing to load.
    Losses,
    Limit {
        limit: Limit,
        most: u64,
    },
}

/// What this node waits for before it starts, replaces or moves an action's instances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::node) struct Upkeep {
    missing: Option<Missing>,
    standstill_since: Option<Time>,
    uneven_since: Option<Time>,
    /// How many instances this node had before the move that is under way.
    moved_from: Option<u32>,
    futile_moves: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Missing {
    instances: u32,
    /// Since when any have been missing.
    since: Time,
    changed_at: Time,
}

impl Node {
    /// Called in each probe period.
    pub(in crate::node) fn review_workers(&mut self) {
        let workers = self.actions.iter().filter(|(_, action)| action.spec.constraints.workload.stays_on());
        for name in Vec::from_iter(workers.map(|(name, _)| name.clone())) {
            if self.actions.get(&name).is_some_and(Action::has_crew) {
                replace_or_move(self, &name);
                // Its advert tells of crashes only for a while.
                self.touch(&name);
            }
            self.share_out_warmth(&name);
            if self.actions.get(&name).is_some_and(|action| action.lacks_warmth(&self.pool, self.now)) {
                self.touch(&name);
            }
        }
    }
}

impl Action {
    /// Whether it keeps several instances running.
    pub(in crate::node) fn has_crew(&self) -> bool {
        self.spec.constraints.keeps_several() && !self.deleted
    }

    /// The own instances of earlier revisions that still run, oldest first.
    pub(in crate::node) fn outdated<'n>(&'n self, pool: &'n ContainerPool) -> impl Iterator<Item = u64> {
        let runs = |it: &Container| it.state() == Lifecycle::Warm && !it.is_ending();
        let outdated = pool.of(&self.containers).filter(move |(_, it)| it.revision != self.spec.revision && runs(it));
        outdated.map(|(number, _)| number)
    }
}

impl Copies<'_> {
    /// `None` if this node knows of no cause. The nodes may then lack the memory.
    pub fn shortfall(&self, spec: &ActionSpec) -> Option<Shortfall> {
        let action = self.actions.get(&spec.action)?;
        if self.has_local_data(action) {
            return Some(Shortfall::LocalData);
        }
        if self.adverts_of(action.hash).any(|advert| advert.is_losing) {
            return Some(Shortfall::Losses);
        }
        let (limit, most) = self.quotas.obstacle(&spec.action)?;
        (limit != Limit::Instances).then_some(Shortfall::Limit { limit, most })
    }
}

impl Upkeep {
    /// How many instances this node keeps: those that it has, and its part of the missing ones.
    pub(in crate::node) fn share(&mut self, action: &Action, starts: Starts<'_>) -> u32 {
        let Starts { now, cfg, .. } = starts;
        let own = action.staying(starts.pool).count() as u32;
        let instances = crew::missing(action, starts.copies);
        if instances == 0 {
            self.missing = None;
            return own;
        }
        let missing = self.missing.get_or_insert(Missing { instances, since: now, changed_at: now });
        if missing.instances != instances {
            missing.instances = instances;
            missing.changed_at = now;
        }
        // Gossip would have shown a container that has just begun by then.
        if now.since(missing.since) < cfg.news_within_us() {
            return own;
        }
        let waited_us = now.since(missing.changed_at).saturating_sub(cfg.news_within_us());
        let turns = waited_us / (NEWS_PER_TURN * cfg.news_within_us()).max(1);
        own + Crew::of(action, starts).own_part(instances, turns as usize)
    }

    /// How many of its outdated instances this node ends now.
    fn replacements(&mut self, crew: &Crew<'_>, now: Time) -> u32 {
        let allowed = crew.replaceable();
        if allowed > 0 || !crew.stands_still() {
            self.standstill_since = None;
            return allowed;
        }
        if now.since(*self.standstill_since.get_or_insert(now)) < STANDSTILL_US {
            return 0;
        }
        self.standstill_since = None;
        crew.batch()
    }

    /// How many of its instances this node gives up now.
    fn moves(&mut self, crew: &Crew<'_>, now: Time) -> u32 {
        if !crew.is_complete() {
            if self.moved_from.is_none() {
                self.uneven_since = None;
            }
            return 0;
        }
        match self.moved_from.take() {
            Some(before) if crew.own_instances() >= before => {
                self.futile_moves = (self.futile_moves + 1).min(MOST_DOUBLINGS);
                self.uneven_since = None;
            }
            Some(_) => self.futile_moves = 0,
            None => {}
        }
        let excess = crew.own_excess();
        if excess == 0 {
            self.uneven_since = None;
            return 0;
        }
        if now.since(*self.uneven_since.get_or_insert(now)) < UNEVEN_US << self.futile_moves { 0 } else { excess }
    }
}

/// Whether the container of a trial has yet to show that it lasts.
pub(in crate::node) fn is_on_probation(container: &Container, now: Time) -> bool {
    container.workload == WorkloadKind::Worker && now.since(container.since) < PROBATION_US
}

/// Whether a container of an earlier revision runs on until its turn to be replaced.
pub(in crate::node) fn awaits_replacement(container: &Container, new: &ActionSpec) -> bool {
    new.constraints.keeps_several()
        && container.workload == new.constraints.workload
        && container.takes_work()
        && !(container.has_local_data && container.workload == WorkloadKind::AlwaysOn)
}

fn replace_or_move(node: &mut Node, name: &ActionId) {
    let Some(action) = node.actions.get(name).filter(|action| crew::is_known(action, node.copies())) else { return };
    let crew = Crew::of(action, node.starts());
    let mut upkeep = action.warmth.upkeep;
    let replaced = Vec::from_iter(action.outdated(&node.pool).take(upkeep.replacements(&crew, node.now) as usize));
    let movable = action.staying(&node.pool).filter(|(_, container)| may_move(container, node.now));
    let moved = Vec::from_iter(movable.map(|(number, _)| number).take(upkeep.moves(&crew, node.now) as usize));
    if !moved.is_empty() {
        upkeep.moved_from = Some(crew.own_instances());
    }
    // A successor starts where its predecessor ran, as soon as that has given its permit back.
    let asked = action.warmth.asked(node.now);
    let wanted = match (replaced.len() as u32).saturating_sub(crew.surplus()) {
        0 => Some(asked).filter(|asked| *asked > 0 && crew.awaits_own_exit()),
        successors => Some(asked.max(crew.own_instances()) + successors),
    };
    node.actions.change(name, |action| action.warmth.upkeep = upkeep);
    for number in moved {
        node.note_end_cause(number, EndCause::Spread);
        node.revoke(number);
    }
    for number in replaced {
        node.revoke(number);
    }
    if let Some(containers) = wanted {
        node.want_containers(name, containers);
    }
}

/// An even spread is worth no data, no session and no job that the mesh knows of.
fn may_move(container: &Container, now: Time) -> bool {
    container.takes_work()
        && !container.has_local_data
        && !container.has_sessions(now)
        && container.streams() + container.connections() == 0
        && container.work.0.jobs == 0
        && !container.is_working()
}
