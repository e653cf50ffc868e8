//! The promises that one node has given, and its votes for takeovers.

use std::collections::{BTreeMap, BTreeSet};

use super::{Ballot, Renewal, Stamp, Takeover};
use crate::ids::{Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::time::Time;

/// What a voter has to remember across a restart.
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(default))]
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ledger {
    /// The members whose tenure may rest on its farewell.
    pub bonds: BTreeSet<NodeId>,
    /// The voters that are bound to it, with the epochs of their farewells. Only a restart passes them on, and the next epoch has
    /// to remove them from the disk before it answers a peer.
    pub bound_voters: BTreeMap<NodeId, Epoch>,
    /// By primary and heir: the takeovers that it has voted for, until the primary has settled them.
    pub votes: BTreeMap<NodeId, BTreeMap<NodeId, Stamp>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Voter {
    /// Until then every member has a promise: one of an earlier epoch, or the benefit of the doubt.
    all_until: Time,
    given: BTreeMap<NodeId, Given>,
    ledger: Ledger,
    is_leaving: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Given {
    until: Time,
    /// `None` until the member has renewed its tenure in this epoch of the voter.
    heard: Option<Ballot>,
}

impl Voter {
    pub(super) fn new(ledger: Ledger, all_until: Time) -> Self {
        Self { all_until, given: BTreeMap::new(), ledger, is_leaving: false }
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Forgets former members. A live one that renews nothing counts as promised `until` then.
    pub(super) fn follow(&mut self, own: &NodeId, peers: &BTreeMap<NodeId, bool>, until: Time) {
        self.given.retain(|peer, _| peers.contains_key(peer));
        self.ledger.bonds.retain(|peer| peers.contains_key(peer));
        self.ledger.votes.retain(|primary, heirs| {
            heirs.retain(|heir, _| heir == own || peers.contains_key(heir));
            peers.contains_key(primary) && !heirs.is_empty()
        });
        for (peer, is_live) in peers {
            let given = self.given.entry(peer.clone()).or_insert(Given { until, heard: None });
            if *is_live && given.heard.is_none() {
                given.until = until;
            }
        }
    }

    pub(super) fn extend_all(&mut self, until: Time) {
        self.all_until = until;
    }

    /// Returns the takeovers that the member has to hear of.
    pub(super) fn promise(&mut self, renewal: &Renewal, until: Time) -> BTreeMap<NodeId, Stamp> {
        let given = self.given.entry(renewal.from.clone()).or_default();
        given.until = until;
        let heard = given.heard.get_or_insert(Ballot { voided: renewal.voided, ran_until_ms: 0 });
        heard.voided = heard.voided.max(renewal.voided);
        heard.ran_until_ms = heard.ran_until_ms.max(renewal.wall_ms);
        let Some(heirs) = self.ledger.votes.get_mut(&renewal.from) else { return BTreeMap::new() };
        heirs.retain(|heir, stamp| renewal.settled.get(heir) < Some(stamp));
        heirs.clone()
    }

    pub(super) fn note_voided(&mut self, member: &NodeId, voided: Stamp) {
        if let Some(heard) = self.given.get_mut(member).and_then(|given| given.heard.as_mut()) {
            heard.voided = heard.voided.max(voided);
        }
    }

    /// When the last promise to that member ran out, if it has.
    pub(super) fn lapsed_at(&self, member: &NodeId, now: Time) -> Option<Time> {
        let until = self.given.get(member)?.until.max(self.all_until);
        let is_bound = self.ledger.bonds.contains(member) && !on(Mutation::FarewellForgotten);
        (until <= now && !is_bound).then_some(until)
    }

    /// `None` if this epoch has never heard what the primary has voided.
    pub(super) fn vote(&mut self, Takeover { heir, primary, stamp }: &Takeover) -> Option<Ballot> {
        let ballot = self.given.get(primary)?.heard?;
        if ballot.voided < *stamp {
            let latest = self.ledger.votes.entry(primary.clone()).or_default().entry(heir.clone()).or_insert(*stamp);
            *latest = (*latest).max(*stamp);
        }
        Some(ballot)
    }

    pub(super) fn leave<'m>(&mut self, live: impl Iterator<Item = &'m NodeId>, bound_voters: BTreeMap<NodeId, Epoch>) {
        self.ledger.bound_voters = bound_voters;
        self.is_leaving = true;
        let renews = |member: &&NodeId| self.given.get(*member).is_some_and(|given| given.heard.is_some());
        self.ledger.bonds.extend(live.filter(renews).cloned());
    }

    /// The member has said that it does not rely on a farewell of an earlier epoch.
    pub(super) fn release(&mut self, member: &NodeId) {
        if !self.is_leaving {
            self.dismiss(member);
        }
    }

    pub(super) fn dismiss(&mut self, member: &NodeId) {
        self.ledger.bonds.remove(member);
    }
}
