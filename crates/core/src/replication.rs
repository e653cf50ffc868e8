//! The rules by which an accepted activation survives its node, by a second copy of its journal entry.
//!
//! The node that owes an activation is its *primary*. The primary forms a *pair* with a *backup*, and names a third node as
//! the pair's *witness*. Each change of a journal entry is durable at the primary, then at the backup, and only then takes
//! effect: the 202, the dispatch, the record ([`Replica`]).
//!
//! A pair ends with its first failure. Neither side can tell a dead partner from a broken link, so each *bids* for the pair's
//! entries, and write-once votes decide ([`Votes`]). The primary needs the vote of the witness or of the backup. The backup
//! needs the witness's vote and its own. Both can't win, and no clock takes part in the decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ids::ActivationId;
use crate::mutations::{Mutation, on};

/// Votes that a node keeps, each counted with the activations that it lists.
const MOST_VOTE_WEIGHT: usize = 1 << 20;

/// Names one pair for ever. Later pairs have higher ids, as far as clocks agree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PairId(pub u128);

/// A node's role in a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    Primary,
    Backup,
    Witness,
}

/// Which side goes on with the entries of a pair that has ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Vote {
    Primary,
    /// With the entries that the backup took over: all others stay the primary's. A witness lists none.
    Backup(Arc<BTreeSet<ActivationId>>),
}

impl Vote {
    /// Whether `side`, whose own vote this is, goes on with the activation.
    pub fn leaves_to(&self, side: Role, activation: ActivationId) -> bool {
        let is_taken = match self {
            Self::Primary => false,
            Self::Backup(taken) => taken.contains(&activation) || on(Mutation::LoserDropsUncopied),
        };
        is_taken == (side == Role::Backup)
    }

    fn weight(&self) -> usize {
        match self {
            Self::Primary => 1,
            Self::Backup(taken) => 1 + taken.len(),
        }
    }
}

/// One node's votes. A vote never changes, and must be durable before anybody acts on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Votes {
    cast: BTreeMap<PairId, Vote>,
    weight: usize,
    /// The node may have forgotten its vote on pairs up to this one, and abstains on them.
    horizon: PairId,
}

impl Votes {
    pub fn restore(cast: BTreeMap<PairId, Vote>, horizon: PairId) -> Self {
        Self { weight: cast.values().map(Vote::weight).sum(), cast, horizon }
    }

    pub fn get(&self, pair: PairId) -> Option<&Vote> {
        self.cast.get(&pair)
    }

    /// A backup takes a pair's changes until it has voted.
    pub fn takes_copies(&self, pair: PairId) -> bool {
        self.may_vote(pair) || on(Mutation::CopyAfterVote)
    }

    /// Answers a bid. The witness votes for the first bidder, and the backup yields unless it has won already.
    pub fn on_bid(&mut self, pair: PairId, own: Role, bidder: Role) -> Option<&Vote> {
        if own == Role::Witness && on(Mutation::WitnessVotesTwice) {
            self.weight -= self.cast.remove(&pair).as_ref().map_or(0, Vote::weight);
        }
        match (own, bidder) {
            (Role::Witness | Role::Backup, Role::Primary) => self.cast(pair, Vote::Primary),
            (Role::Witness, Role::Backup) => self.cast(pair, Vote::Backup(Arc::default())),
            _ => self.get(pair),
        }
    }

    /// Takes another member's answer to this node's bid, and returns the verdict once there is one. `copies` are the
    /// entries of the pair that this node holds as its backup.
    pub fn on_vote(
        &mut self,
        pair: PairId,
        own: Role,
        (voter, vote): (Role, Vote),
        copies: impl Iterator<Item = ActivationId>,
    ) -> Option<&Vote> {
        match (own, voter, vote) {
            (_, _, vote @ Vote::Primary) | (Role::Primary, Role::Backup, vote) => self.cast(pair, vote),
            (Role::Backup, Role::Witness, _) => self.cast(pair, Vote::Backup(Arc::new(copies.collect()))),
            // The witness's vote alone does not make the backup win: the backup may still yield.
            _ => self.get(pair),
        }
    }

    /// The answer that a bidder assumes in a pair without a witness: there the backup's vote alone decides.
    pub fn without_witness() -> (Role, Vote) {
        (Role::Witness, Vote::Backup(Arc::default()))
    }

    /// Forgets the oldest votes beyond the bound. The last pair returned is the new horizon.
    pub fn trim(&mut self) -> Vec<PairId> {
        let mut forgotten = Vec::new();
        while self.weight > MOST_VOTE_WEIGHT
            && let Some((pair, vote)) = self.cast.pop_first()
        {
            self.weight -= vote.weight();
            self.horizon = pair;
            forgotten.push(pair);
        }
        forgotten
    }

    fn may_vote(&self, pair: PairId) -> bool {
        pair > self.horizon && !self.cast.contains_key(&pair)
    }

    fn cast(&mut self, pair: PairId, vote: Vote) -> Option<&Vote> {
        if self.may_vote(pair) {
            self.weight += vote.weight();
            self.cast.insert(pair, vote);
        }
        self.get(pair)
    }
}

/// A pair as one of its sides knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PairState {
    Open,
    /// The pair has ended, and this side bids for its entries.
    Disputed,
    /// With this side's own durable vote.
    Decided(Vote),
    /// No verdict came in time.
    Abandoned,
}

/// The replication progress of one journal entry at the node responsible for it. Versions count changes, from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Replica {
    pub activation: ActivationId,
    /// This node's role in the entry's pair.
    pub side: Role,
    /// The version on this node's disk.
    pub stored: u64,
    /// The version that the backup has acknowledged.
    pub copied: u64,
}

/// What the node does next with an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Write the latest version to this node's disk.
    Store,
    /// Send the stored version to the backup.
    Copy,
    /// Both sides have the latest version: it takes effect.
    Confirm,
    AwaitVerdict,
    /// The entry is this node's alone. Move it to a new pair; if none can be formed, the latest version takes effect.
    Move,
    /// The other side goes on with the activation.
    Drop,
    /// The other side may have run the activation: it ends without another run.
    Abandon,
}

impl Replica {
    pub fn next(&self, latest: u64, pair: &PairState) -> Next {
        match pair {
            PairState::Decided(vote) if !vote.leaves_to(self.side, self.activation) => Next::Drop,
            _ if self.stored < latest => Next::Store,
            PairState::Open if self.copied > 0 && on(Mutation::DispatchBeforeCopy) => Next::Confirm,
            PairState::Open if self.copied < latest => Next::Copy,
            PairState::Open => Next::Confirm,
            PairState::Disputed => Next::AwaitVerdict,
            PairState::Decided(_) => Next::Move,
            PairState::Abandoned => Next::Abandon,
        }
    }

    /// The entry is stored under a new pair, whose backup has nothing of it yet.
    pub fn moved(&mut self) {
        (self.side, self.copied) = (Role::Primary, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_abstains_where_it_may_have_forgotten_its_vote() {
        let mut votes = Votes::default();
        votes.on_bid(PairId(5), Role::Witness, Role::Primary);
        let copies = (1..MOST_VOTE_WEIGHT as u128).map(ActivationId);
        votes.on_vote(PairId(7), Role::Backup, Votes::without_witness(), copies);
        assert_eq!(votes.trim(), [PairId(5)]);
        assert_eq!(votes.on_bid(PairId(5), Role::Witness, Role::Backup), None);
        assert!(!votes.takes_copies(PairId(5)) && !votes.takes_copies(PairId(7)));
        assert!(votes.takes_copies(PairId(6)));
    }
}
