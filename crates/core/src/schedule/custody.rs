//! The cursors at one node. They follow the rules of [`crate::replication`], with one pair for all of a node's own.
//!
//! ```text
//!  a schedule is made ─► own ──(the pair ends)──► held ◄── a primary's batch
//!                         ▲                        │
//!                         └──(this side's verdict)─┴──(the other side's)─► dropped
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::iter::from_fn;
use std::ops::RangeBounds;

use super::{Cursor, CursorId};
use crate::mutations::{Mutation, on};
use crate::replication::{PairId, Role, Vote, Votes};

/// The pair of cursors that have no backup.
pub const ALONE: PairId = PairId(0);
const BATCH_CURSORS: usize = 512;
/// The most cursors that a node holds for all primaries together.
const MOST_HELD: usize = 1 << 18;

/// `None` removes a cursor.
pub type Changes = Vec<(CursorId, Option<Cursor>)>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Custody {
    /// The pair of the own cursors.
    pair: PairId,
    own: BTreeMap<CursorId, Cursor>,
    held: BTreeMap<PairId, Held>,
    unwritten: BTreeSet<(PairId, CursorId)>,
    uncopied: BTreeSet<CursorId>,
    /// Uncopied ones that go before all later changes, so that busy schedules starve no other.
    round: BTreeSet<CursorId>,
}

/// Cursors that need a verdict before they fire here.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Held {
    side: Role,
    is_bid_for: bool,
    cursors: BTreeMap<CursorId, Cursor>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Batch {
    pub pair: PairId,
    pub changes: Changes,
}

impl Custody {
    /// Takes a row from the disk. A restart of the primary ends a pair.
    pub fn restore(&mut self, pair: PairId, side: Role, id: CursorId, cursor: Cursor) {
        let cursors = if pair == ALONE { &mut self.own } else { self.hold(pair, side) };
        cursors.insert(id, cursor.inherited());
    }

    pub fn pair(&self) -> PairId {
        self.pair
    }

    pub fn own(&self) -> &BTreeMap<CursorId, Cursor> {
        &self.own
    }

    /// The pairs with held cursors, and this node's side in each.
    pub fn held_pairs(&self) -> impl Iterator<Item = (PairId, Role)> {
        self.held.iter().map(|(pair, held)| (*pair, held.side))
    }

    /// Own cursors first, then held ones.
    pub fn range(&self, ids: impl RangeBounds<CursorId> + Clone) -> impl Iterator<Item = (&CursorId, &Cursor)> {
        self.own.range(ids.clone()).chain(self.held.values().flat_map(move |held| held.cursors.range(ids.clone())))
    }

    /// Only the node that makes a schedule's revision inserts its cursor, and only once.
    pub fn insert(&mut self, id: CursorId, cursor: Cursor) {
        self.own.insert(id, cursor);
        self.changed(id);
    }

    /// Changes an own cursor.
    pub fn edit<T>(&mut self, id: CursorId, with: impl FnOnce(&mut Cursor) -> T) -> Option<T> {
        let cursor = self.own.get_mut(&id)?;
        let (before, result) = (cursor.clone(), with(cursor));
        if before != *cursor {
            self.changed(id);
        }
        Some(result)
    }

    /// A cursor that was this node's until its pair ended. Its running ticks still end here.
    pub fn disputed(&mut self, id: CursorId) -> impl Iterator<Item = &mut Cursor> {
        self.held
            .values_mut()
            .filter(|held| held.side == Role::Primary)
            .filter_map(move |held| held.cursors.get_mut(&id))
    }

    /// Drops the cursor of a schedule that was deleted or moved.
    pub fn remove(&mut self, id: CursorId) {
        if self.own.remove(&id).is_some() {
            self.changed(id);
        }
        for (pair, held) in &mut self.held {
            self.unwritten.extend(held.cursors.remove(&id).map(|_| (*pair, id)));
        }
        self.held.retain(|_, held| !held.cursors.is_empty());
    }

    /// The rows to write, all in one transaction and after those of earlier calls.
    pub fn take_rows(&mut self) -> Vec<(PairId, CursorId, Option<&Cursor>)> {
        let unwritten = std::mem::take(&mut self.unwritten);
        let cursors =
            |pair| if pair == self.pair { Some(&self.own) } else { self.held.get(&pair).map(|held| &held.cursors) };
        unwritten.into_iter().map(|(pair, id)| (pair, id, cursors(pair).and_then(|cursors| cursors.get(&id)))).collect()
    }

    /// The next changes for the backup. The rows must be on disk before they are sent, and one batch is under way at a time.
    pub fn take_batch(&mut self) -> Batch {
        if self.round.is_empty() {
            self.round = std::mem::take(&mut self.uncopied);
        }
        let ids = from_fn(|| self.round.pop_first()).take(BATCH_CURSORS);
        Batch { pair: self.pair, changes: ids.map(|id| (id, self.own.get(&id).cloned())).collect() }
    }

    /// The batch is on the disk of `side`. Returns the ticks to run.
    pub fn on_stored(&mut self, batch: &Batch, side: Role) -> Vec<(CursorId, u64)> {
        let is_durable = side == Role::Backup || batch.pair == ALONE || on(Mutation::TickBeforeCopy);
        let mut ticks = Vec::new();
        for (id, stored) in batch.changes.iter().filter(|_| is_durable && batch.pair == self.pair) {
            if let Some((cursor, stored)) = self.own.get_mut(id).zip(stored.as_ref()) {
                ticks.extend(cursor.take_booked(stored).into_iter().map(|at_ms| (*id, at_ms)));
            }
        }
        ticks
    }

    /// Gives the own cursors a backup, if they have none.
    pub fn begin_pair(&mut self, pair: PairId) {
        if self.pair == ALONE {
            self.pair = pair;
            self.unwritten.extend(self.own.keys().flat_map(|id| [(ALONE, *id), (pair, *id)]));
            self.uncopied = self.own.keys().copied().collect();
        }
    }

    pub fn end_pair(&mut self) {
        let pair = std::mem::replace(&mut self.pair, ALONE);
        if pair != ALONE && !self.own.is_empty() {
            *self.hold(pair, Role::Primary) = std::mem::take(&mut self.own);
            (self.uncopied, self.round) = Default::default();
        }
    }

    /// Whether this node takes a batch as the backup. It acknowledges it once the rows are on disk.
    pub fn on_batch(&mut self, Batch { pair, changes }: Batch, votes: &Votes) -> bool {
        let is_full = self.held.values().map(|held| held.cursors.len()).sum::<usize>() >= MOST_HELD;
        if is_full || pair == self.pair || self.is_bid_for(pair) || !votes.takes_copies(pair) {
            return false;
        }
        for (id, cursor) in changes {
            self.unwritten.insert((pair, id));
            match cursor {
                Some(cursor) => self.hold(pair, Role::Backup).insert(id, cursor.inherited()),
                None => self.hold(pair, Role::Backup).remove(&id),
            };
        }
        self.held.retain(|other, held| *other != pair || !held.cursors.is_empty());
        true
    }

    pub fn is_bid_for(&self, pair: PairId) -> bool {
        self.held.get(&pair).is_some_and(|held| held.is_bid_for)
    }

    /// Takes no further batch of the pair. Returns this node's side, and the cursors that its vote lists.
    pub fn bid(&mut self, pair: PairId) -> Option<(Role, Vec<CursorId>)> {
        let held = self.held.get_mut(&pair)?;
        held.is_bid_for = true;
        Some((held.side, held.cursors.keys().copied().collect()))
    }

    /// Takes this node's own durable vote. Returns the cursors that are its own from now on.
    pub fn on_verdict(&mut self, pair: PairId, vote: &Vote) -> Vec<CursorId> {
        let Some(Held { side, mut cursors, .. }) = self.held.remove(&pair) else { return Vec::new() };
        self.unwritten.extend(cursors.keys().map(|id| (pair, *id)));
        cursors.retain(|id, _| vote.leaves_to(side, *id));
        let won = cursors.keys().copied().collect();
        cursors.into_iter().for_each(|(id, cursor)| self.insert(id, cursor));
        won
    }

    fn hold(&mut self, pair: PairId, side: Role) -> &mut BTreeMap<CursorId, Cursor> {
        &mut self
            .held
            .entry(pair)
            .or_insert(Held { side, is_bid_for: side == Role::Primary, cursors: BTreeMap::new() })
            .cursors
    }

    fn changed(&mut self, id: CursorId) {
        self.unwritten.insert((self.pair, id));
        self.uncopied.insert(id);
    }
}
