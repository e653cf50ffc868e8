//! A node's *tenure*: its right to run the services that must never run twice. A majority of the members leases it.
//! Decision 0043 gives the reasons.
//!
//! ```text
//! any node                                 each live member, as its voter
//!     Renewal                      ───►
//!                                  ◄───    Promise: "I won't declare you absent for a while"
//!     Takeover, of a silent node   ───►
//!                                  ◄───    Ballot, once its promise to that node has run out
//!     Farewell, as it stops        ───►    keeps its last promise for good, if no majority would be left without it
//! ```
//!
//! Any two majorities share a voter. So a node has no tenure at a moment at which a majority has declared it absent, and it
//! hears of each takeover before it has one again. One or two nodes have no majority to lose, and need no tenure.

mod message;
#[cfg(test)]
mod tests;
mod voter;

use std::collections::{BTreeMap, BTreeSet};

use crate::config::Config;
use crate::ids::{Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::time::{Micros, Time};

pub use message::{Ballot, Farewell, Promise, Renewal, Stamp, Takeover};
pub use voter::Ledger;
use voter::Voter;

/// A smaller mesh could not lose a node without losing its majority.
pub const FEWEST_MEMBERS: usize = 3;

/// One node's own tenure, and its votes on those of its peers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Tenure {
    own: NodeId,
    timing: Timing,
    now: Time,
    is_needed: bool,
    /// The other members, and whether each is live.
    peers: BTreeMap<NodeId, bool>,
    promises: BTreeMap<NodeId, Promised>,
    valid_until: Time,
    /// Rises with each tenure that begins after a gap.
    term: u64,
    /// The last term in which this node knows where its volumes are.
    certain_term: u64,
    /// The last stamp that this node has given out, and the last one that it has voided.
    stamp: Stamp,
    voided: Stamp,
    /// By heir: the latest of its takeovers that a voter has told of, and the latest that this node has settled with it.
    takeovers: BTreeMap<NodeId, Stamp>,
    settled: BTreeMap<NodeId, Stamp>,
    /// By silent peer and voter: from when to when that voter certainly had no promise running.
    lapses: BTreeMap<NodeId, BTreeMap<NodeId, (Time, Time)>>,
    absent: BTreeSet<NodeId>,
    voter: Voter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Timing {
    /// How long a promise counts, from the sending of its renewal.
    pub ttl_us: Micros,
    /// How long a voter keeps it: until it has run out by the slowest clock, and the keepers have frozen their containers.
    pub kept_us: Micros,
}

/// What the rest of a node has to know of its tenure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Status {
    #[default]
    Needless,
    Lapsed,
    Held {
        /// Another one says that the tenure has had a gap.
        term: u64,
        /// The silent members that have lost their tenure. They run no single service without asking for its permit again.
        absent: BTreeSet<NodeId>,
    },
}

/// The latest promise of one voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Promised {
    epoch: Epoch,
    sent_at: Time,
    /// What the voter has heard this node void.
    voided: Stamp,
    stay: Stay,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Stay {
    Present,
    /// The voter has stopped, and its promise runs out as usual.
    Gone,
    /// The voter has stopped, and keeps its promise until this node lets it go.
    Bound,
}

impl Timing {
    pub fn of(cfg: &Config) -> Self {
        Self { ttl_us: cfg.permit_ttl_us, kept_us: cfg.permit_kept_us() + cfg.freeze_within_us() }
    }

    pub fn renewal_us(&self) -> Micros {
        self.ttl_us / 10
    }

    /// A node that has not been ticked for so long was stopped itself, and a voter that has not answered may be dead.
    fn silence_us(&self) -> Micros {
        self.ttl_us / 4
    }
}

impl Tenure {
    /// [`Tenure::tick`] has to follow at once.
    pub fn new(own: NodeId, epoch: Epoch, timing: Timing, mut ledger: Ledger, now: Time) -> Self {
        let stamp = Stamp { epoch, number: 0 };
        let bound = |(voter, epoch)| (voter, Promised { epoch, sent_at: now, voided: stamp, stay: Stay::Bound });
        let promises = std::mem::take(&mut ledger.bound_voters).into_iter().map(bound).collect();
        Self {
            own,
            timing,
            now,
            is_needed: true,
            peers: BTreeMap::new(),
            promises,
            valid_until: Time::default(),
            term: 0,
            certain_term: 1,
            stamp,
            voided: stamp,
            takeovers: BTreeMap::new(),
            settled: BTreeMap::new(),
            lapses: BTreeMap::new(),
            absent: BTreeSet::new(),
            voter: Voter::new(ledger, now + timing.kept_us),
        }
    }

    /// Is called every [`Timing::renewal_us`]. `peers` are all other members, and whether each is live. `all_vote` says that
    /// their releases know tenures.
    pub fn tick(&mut self, now: Time, peers: BTreeMap<NodeId, bool>, all_vote: bool) {
        self.advance(now);
        self.is_needed = all_vote && peers.len() + 1 >= FEWEST_MEMBERS;
        self.peers = peers;
        let peers = &self.peers;
        self.promises.retain(|voter, _| peers.contains_key(voter));
        self.takeovers.retain(|heir, _| peers.contains_key(heir));
        self.lapses.retain(|peer, _| peers.get(peer) == Some(&false));
        self.absent.retain(|peer| peers.get(peer) == Some(&false));
        self.voter.follow(&self.own, peers, self.now + self.timing.kept_us);
        // The silence of others says nothing to a node that is cut off. So the restart of a switch moves no service.
        if !self.is_needed || !self.is_majority(1 + self.voters().count()) {
            self.voter.extend_all(self.now + self.timing.kept_us);
        }
        if !self.is_needed {
            self.valid_until = self.now + self.timing.ttl_us;
        }
        self.count_promises();
    }

    /// As of the last call that had a time.
    pub fn status(&self) -> Status {
        match self.valid_until() {
            _ if !self.is_needed => Status::Needless,
            None => Status::Lapsed,
            Some(_) => Status::Held { term: self.term, absent: self.absent.clone() },
        }
    }

    pub fn is_needed(&self) -> bool {
        self.is_needed
    }

    pub fn valid_until(&self) -> Option<Time> {
        (self.now < self.valid_until && self.doubted_term().is_none()).then_some(self.valid_until)
    }

    /// This node has booted, perhaps from a restored disk. So its first tenure follows a gap too.
    pub fn doubt_disk(&mut self) {
        self.certain_term = 0;
    }

    /// No voter tells of a recovery, nor of a takeover that a restored disk has forgotten. So a tenure that follows a gap counts
    /// only once a majority has said where the services of this node's volumes are.
    pub fn doubted_term(&self) -> Option<u64> {
        let is_doubted = self.certain_term < self.term && !on(Mutation::RestoredDiskTrusted);
        (self.is_needed && self.now < self.valid_until && is_doubted).then_some(self.term)
    }

    /// Whether the answers of these peers are enough for that. A voter that is bound to this node has stopped, and knows no news.
    pub fn has_heard_enough(&self, answered: &[NodeId]) -> bool {
        let is_bound = |peer| self.promises.get(peer).is_some_and(|it| it.stay == Stay::Bound);
        self.is_majority(1 + self.peers.keys().filter(|peer| answered.contains(peer) || is_bound(*peer)).count())
    }

    pub fn end_doubt(&mut self, term: u64) {
        self.certain_term = term.max(self.certain_term);
    }

    /// The live members, which get each message.
    pub fn voters(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.iter().filter(|(_, is_live)| **is_live).map(|(peer, _)| peer)
    }

    /// What has to be on the disk before a [`Ballot`] or a [`Farewell`] is sent.
    pub fn ledger(&self) -> &Ledger {
        self.voter.ledger()
    }

    pub fn renewal(&self, wall_ms: u64) -> Renewal {
        let silent = self.peers.iter().filter(|(peer, is_live)| !**is_live && !self.absent.contains(*peer));
        Renewal {
            from: self.own.clone(),
            voided: self.voided,
            wall_ms,
            settled: self.settled.clone(),
            silent: silent.map(|(peer, _)| peer.clone()).collect(),
        }
    }

    /// `None` for a node that is no live member here.
    pub fn on_renewal(&mut self, now: Time, renewal: &Renewal, is_live: bool) -> Option<Promise> {
        self.advance(now);
        let Renewal { from, silent, .. } = renewal;
        if !is_live {
            return None;
        }
        self.lapses.remove(from);
        self.absent.remove(from);
        let lapsed_for = |peer: &NodeId| Some((peer.clone(), self.now.since(self.voter.lapsed_at(peer, self.now)?)));
        Some(Promise {
            epoch: self.stamp.epoch,
            lapsed_us: silent.iter().filter_map(lapsed_for).collect(),
            is_relied_on: self.promises.get(from).is_some_and(|promised| promised.stay == Stay::Bound),
            takeovers: self.voter.promise(renewal, self.now + self.timing.kept_us),
        })
    }

    /// The answer to a renewal that was sent at that time.
    pub fn on_promise(&mut self, now: Time, voter: &NodeId, (renewal, sent_at): (&Renewal, Time), promise: &Promise) {
        self.advance(now);
        if !self.peers.contains_key(voter) {
            return;
        }
        for (heir, stamp) in promise.takeovers.iter().filter(|_| !on(Mutation::TakeoverUnheard)) {
            self.contest(heir, *stamp);
        }
        if !promise.is_relied_on {
            self.voter.release(voter);
        }
        let is_news = |last: &Promised| match last.stay {
            Stay::Present => (last.epoch, last.sent_at) <= (promise.epoch, sent_at),
            Stay::Gone => last.epoch < promise.epoch,
            Stay::Bound if self.ledger().bound_voters.contains_key(voter) => false,
            // Its bond has stood in for all that this node has voided meanwhile.
            Stay::Bound => last.epoch < promise.epoch && renewal.voided == self.voided,
        };
        if self.promises.get(voter).is_none_or(is_news) {
            let promised = Promised { epoch: promise.epoch, sent_at, voided: renewal.voided, stay: Stay::Present };
            self.promises.insert(voter.clone(), promised);
        }
        self.count_promises();
        for (peer, lapsed_us) in &promise.lapsed_us {
            // Half of it is safe at any rate of the clocks.
            self.note_lapse(peer, voter, (self.now - lapsed_us / 2, sent_at));
        }
    }

    /// This node stops. It is bound to each member that renews its tenure here, until that has answered.
    pub fn leave(&mut self, restarts: bool) -> Farewell {
        // After a longer absence, an operator may have forgotten this node, and recovered its volumes.
        let bound = self.promises.iter().filter(|(_, promised)| restarts && promised.stay == Stay::Bound);
        let bound = bound.map(|(voter, promised)| (voter.clone(), promised.epoch)).collect();
        self.voided.number = u64::MAX;
        self.voter.leave(self.peers.iter().filter(|(_, is_live)| **is_live).map(|(peer, _)| peer), bound);
        Farewell { from: self.own.clone(), epoch: self.stamp.epoch }
    }

    /// Returns whether this node relies on the leaver from now on.
    pub fn on_farewell(&mut self, now: Time, Farewell { from, epoch }: &Farewell) -> bool {
        self.advance(now);
        self.voter.note_voided(from, Stamp { epoch: *epoch, number: u64::MAX });
        let stays = |promised: &Promised| match promised.stay {
            Stay::Present => self.now.since(promised.sent_at) < self.timing.silence_us(),
            Stay::Gone => false,
            Stay::Bound => true,
        };
        let others = self.promises.iter().filter(|(voter, promised)| *voter != from && stays(promised));
        let is_spare = !self.is_needed || self.is_majority(1 + others.count());
        // A bond stands in for its voter's word on where the volumes are.
        let is_certain = self.doubted_term().is_none();
        let Some(promised) = self.promises.get_mut(from) else { return false };
        if promised.stay == Stay::Present && promised.epoch == *epoch {
            let is_running = self.now < promised.sent_at + self.timing.ttl_us;
            promised.stay = if is_running && is_certain && !is_spare { Stay::Bound } else { Stay::Gone };
        }
        promised.stay == Stay::Bound
    }

    /// That member has answered the farewell, and does not rely on this node.
    pub fn on_dismissal(&mut self, member: &NodeId) {
        self.voter.dismiss(member);
    }

    /// Orders what this node tells the holders of its volumes' copies.
    pub fn next_stamp(&mut self) -> Stamp {
        self.stamp.number += 1;
        self.stamp
    }

    /// Takes back all that this node has told any holder, since one of them does not answer. A renewal has to follow.
    pub fn void(&mut self, stamp: Stamp) {
        if self.voided < stamp {
            self.voided = self.stamp;
        }
    }

    pub fn voided(&self) -> Stamp {
        self.voided
    }

    /// Whether a majority knows that this stamp is void, so that it votes for no further takeover with it.
    pub fn is_void(&self, stamp: Stamp) -> bool {
        let knows = |promised: &&Promised| promised.voided >= stamp || promised.stay == Stay::Bound;
        self.voided >= stamp && self.is_majority(1 + self.promises.values().filter(knows).count())
    }

    /// That heir may have taken some of this node's volumes. None whose copy it holds is served until it has said which.
    pub fn contest(&mut self, heir: &NodeId, stamp: Stamp) {
        if self.peers.contains_key(heir) {
            let latest = self.takeovers.entry(heir.clone()).or_insert(stamp);
            *latest = stamp.max(*latest);
        }
    }

    /// The heirs that have yet to say which volumes they have taken.
    pub fn contests(&self) -> impl Iterator<Item = (&NodeId, Stamp)> {
        let open = self.takeovers.iter().filter(|(heir, stamp)| self.settled.get(*heir) < Some(stamp));
        open.map(|(heir, stamp)| (heir, *stamp))
    }

    pub fn is_contested_by(&self, heir: &NodeId) -> bool {
        self.contests().any(|(other, _)| other == heir)
    }

    /// The heir has answered for each volume, after this node heard of that takeover.
    pub fn settle(&mut self, heir: NodeId, stamp: Stamp) {
        let settled = self.settled.entry(heir).or_insert(stamp);
        *settled = stamp.max(*settled);
    }

    /// The peers from which this node would vote for a takeover.
    pub fn lost_peers(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.keys().filter(|peer| self.has_lost(peer))
    }

    /// `None` is a veto. An heir asks itself too.
    pub fn on_takeover(&mut self, now: Time, takeover: &Takeover) -> Option<Ballot> {
        self.advance(now);
        let is_lost = self.has_lost(&takeover.primary) || on(Mutation::VotesDuringPromise);
        if !is_lost || !self.peers.contains_key(&takeover.primary) {
            return None;
        }
        self.voter.vote(takeover)
    }

    /// What these ballots of different members know together. `None` unless they are a majority.
    pub fn tally(&self, ballots: &[Ballot]) -> Option<Ballot> {
        let merge = |one: Ballot, other: Ballot| Ballot {
            voided: one.voided.max(other.voided),
            ran_until_ms: one.ran_until_ms.max(other.ran_until_ms),
        };
        let merged = ballots.iter().copied().reduce(merge).filter(|_| self.is_majority(ballots.len()))?;
        Some(Ballot { ran_until_ms: merged.ran_until_ms.saturating_add(self.timing.kept_us / 1_000), ..merged })
    }

    fn has_lost(&self, peer: &NodeId) -> bool {
        self.is_needed && self.voter.lapsed_at(peer, self.now).is_some()
    }

    fn advance(&mut self, now: Time) {
        let was_stopped = now.since(self.now) > self.timing.silence_us();
        self.now = self.now.max(now);
        if was_stopped {
            self.voter.extend_all(self.now + self.timing.kept_us);
        }
    }

    fn count_promises(&mut self) {
        let end = |promised: &Promised| match promised.stay {
            Stay::Bound => self.now + self.timing.ttl_us,
            Stay::Present | Stay::Gone => promised.sent_at + self.timing.ttl_us,
        };
        let mut ends = Vec::from_iter(self.promises.values().map(end));
        ends.sort_unstable_by(|one, other| other.cmp(one));
        let until = (1..).zip(ends).find(|(voters, _)| self.is_majority(1 + voters)).map(|(_, end)| end);
        let Some(until) = until.filter(|until| self.now < *until) else { return };
        if self.valid_until <= self.now {
            self.term += 1;
            // Peers may have come and gone during the gap.
            self.lapses.clear();
            self.absent.clear();
        }
        self.valid_until = self.valid_until.max(until);
    }

    fn note_lapse(&mut self, peer: &NodeId, voter: &NodeId, (from, at): (Time, Time)) {
        if self.peers.get(peer) != Some(&false) {
            return;
        }
        let lapses = self.lapses.entry(peer.clone()).or_default();
        lapses.insert(voter.clone(), (from, at));
        let voters = lapses.values().filter(|(from, to)| (*from..=*to).contains(&at)).count();
        let own = self.voter.lapsed_at(peer, self.now).is_some_and(|lapsed_at| lapsed_at <= at);
        if self.is_majority(voters + usize::from(own)) {
            self.absent.insert(peer.clone());
        }
    }

    fn is_majority(&self, members: usize) -> bool {
        2 * members > self.peers.len() + 1
    }
}
