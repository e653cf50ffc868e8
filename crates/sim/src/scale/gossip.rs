//! A model of how chitchat 0.11 spreads values.
//!
//! Every 250 ms, at its own phase, each member gossips with three random others. An exchange is a Syn with the digest
//! of all members, a SynAck with the peer's digest and delta, and an Ack with the remaining delta. A member forwards
//! what it has received, and its node polls for updates every 50 ms. Only the latest value of a key is forwarded. All
//! members know each other from the start, and none fails.
//!
//! Datagram latency is ignored: it is a hundredth of the gossip interval.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use embermesh_core::output::Advert;
use embermesh_core::time::MS;
use embermesh_core::{ActionHash, Input};

use super::stats::GossipStats;
use super::wire_size::{FRAME_BYTES, Packer, digest_entry_bytes};
use crate::rng::Rng;

/// The gossip interval. A member contacts `FANOUT` peers in each round.
const ROUND_US: u64 = 250 * MS;
const FANOUT: usize = 3;
/// How often a node polls for updates.
const POLL_US: u64 = 50 * MS;
/// In every Syn.
const CLUSTER: &str = "embermesh";

/// A key, by the place it has in every member's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(u8);

impl Key {
    pub const ABOUT: Key = Key(0);
    pub const FACTS: Key = Key(1);
    pub const REGISTRY: Key = Key(2);

    pub fn intent(place: u64) -> Key {
        Key(3 + (place % 8) as u8)
    }

    pub fn advert(slot: usize) -> Key {
        Key(11 + slot as u8)
    }

    pub fn list(page: usize) -> Key {
        Key(64 + page as u8)
    }

    pub fn prices(page: usize) -> Key {
        Key(128 + page as u8)
    }

    fn text(self) -> String {
        match self.0 {
            0 => "n".to_owned(),
            1 => "f".to_owned(),
            2 => "r".to_owned(),
            n @ 3..=10 => format!("i/{}", n - 3),
            n @ 11..=63 => format!("a/{}", n - 11),
            n @ 64..=127 => format!("l/{}", n - 64),
            n => format!("c/{}", n - 128),
        }
    }
}

/// One value that a member published. Its version is its place in the member's log, from 1.
#[derive(Debug)]
struct Value {
    key: Key,
    text: Box<str>,
    /// What the value causes at other nodes. None if only its size matters.
    input: Option<Input>,
    at: u64,
    /// How many other nodes have polled neither this value nor a later one.
    undelivered: u32,
    counted: bool,
}

#[derive(Debug)]
pub struct Gossip {
    names: Vec<String>,
    logs: Vec<Vec<Value>>,
    /// The version that a member has of another, at `member * members + other`. `delivered` is the version reported to
    /// its node.
    versions: Vec<u32>,
    delivered: Vec<u32>,
    /// Members whose updates await the node's next poll.
    pending: Vec<Vec<usize>>,
    poll_phases: Vec<u64>,
    agenda: BinaryHeap<Reverse<(u64, bool, usize)>>,
    random: Rng,
    digest_bytes: usize,
    counting: bool,
    /// If not, a delta has no size and no limit.
    pub packs: bool,
    pub spread: GossipStats,
}

impl Gossip {
    pub fn new(names: Vec<String>, seed: u64) -> Self {
        let members = names.len();
        let mut random = Rng::for_scale(seed, 1);
        let rounds = (0..members).map(|member| Reverse((random.below(ROUND_US), false, member))).collect();
        Self {
            logs: (0..members).map(|_| Vec::new()).collect(),
            versions: vec![0; members * members],
            delivered: vec![0; members * members],
            pending: vec![Vec::new(); members],
            poll_phases: (0..members).map(|_| random.below(POLL_US)).collect(),
            agenda: rounds,
            random,
            digest_bytes: 2 + names.iter().map(|name| digest_entry_bytes(name)).sum::<usize>(),
            counting: false,
            packs: true,
            spread: GossipStats { nodes: members, ..GossipStats::default() },
            names,
        }
    }

    /// Turns the statistics on or off.
    pub fn count(&mut self, counting: bool) {
        self.counting = counting;
    }

    /// When something happens next.
    pub fn next_at(&self) -> u64 {
        self.agenda.peek().map_or(u64::MAX, |Reverse((at, ..))| *at)
    }

    pub fn set(&mut self, now: u64, member: usize, key: Key, text: String, input: Option<Input>) {
        let others = self.names.len() as u32 - 1;
        let value = Value { key, text: text.into(), input, at: now, undelivered: others, counted: self.counting };
        self.logs[member].push(value);
        let version = self.logs[member].len() as u32;
        let own = member * self.names.len() + member;
        self.versions[own] = version;
        self.delivered[own] = version;
    }

    /// Processes the next event and returns the inputs that it causes, each with its receiver.
    pub fn step(&mut self) -> Vec<(usize, Input)> {
        let Some(Reverse((now, poll, member))) = self.agenda.pop() else { return Vec::new() };
        if poll {
            return self.poll(now, member);
        }
        self.agenda.push(Reverse((now + ROUND_US, false, member)));
        for other in self.pick_peers(member) {
            self.exchange(now, member, other);
        }
        Vec::new()
    }

    /// What a member's node has been told of another. A restarted node is told it again.
    pub fn known(&self, member: usize, subject: usize) -> Vec<Input> {
        let versions = self.values(subject, 0, self.delivered[member * self.names.len() + subject]);
        versions.into_iter().filter_map(|version| self.logs[subject][version as usize - 1].input.clone()).collect()
    }

    /// Picks three other members, or all if there are fewer.
    fn pick_peers(&mut self, member: usize) -> Vec<usize> {
        let members = self.names.len();
        let mut peers = Vec::with_capacity(FANOUT);
        while peers.len() < FANOUT.min(members - 1) {
            let other = self.random.index(members);
            if other != member && !peers.contains(&other) {
                peers.push(other);
            }
        }
        peers
    }

    fn exchange(&mut self, now: u64, from: usize, to: usize) {
        let syn = FRAME_BYTES + self.digest_bytes + 2 + CLUSTER.len();
        let asked = self.digest_of(from);
        let digest = self.digest_of(to);
        let (delta, bytes) = self.delta(to, &asked, self.digest_bytes);
        let syn_ack = FRAME_BYTES + self.digest_bytes + bytes;
        self.apply_delta(now, from, &delta);
        let (rest, bytes) = self.delta(from, &digest, 0);
        let ack = FRAME_BYTES + bytes;
        self.apply_delta(now, to, &rest);
        if self.counting {
            for bytes in [syn, syn_ack, ack] {
                self.spread.bytes += bytes as u64;
                self.spread.largest = self.spread.largest.max(bytes);
            }
            self.spread.digest_bytes += 2 * self.digest_bytes as u64;
        }
    }

    fn digest_of(&self, member: usize) -> Vec<u32> {
        let members = self.names.len();
        self.versions[member * members..(member + 1) * members].to_vec()
    }

    /// Computes the delta for a peer as (member, version) pairs, limited to one datagram. Members unknown to the peer
    /// come first, then those with the most updates.
    fn delta(&mut self, of: usize, known: &[u32], beside: usize) -> (Vec<(usize, u32)>, usize) {
        let own = self.digest_of(of);
        if !self.packs {
            return (own.into_iter().enumerate().filter(|(subject, version)| *version > known[*subject]).collect(), 0);
        }
        let mut stale: Vec<_> = (0..own.len())
            .filter(|subject| own[*subject] > known[*subject])
            .map(|subject| {
                let values = self.values(subject, known[subject], own[subject]);
                let rank = if known[subject] == 0 { (0, i64::from(own[subject])) } else { (1, -(values.len() as i64)) };
                (rank, subject, values)
            })
            .collect();
        stale.sort_by_key(|(rank, ..)| *rank);
        let mut packer = Packer::beside(beside);
        let mut taken = Vec::new();
        'whole: for (_, subject, values) in stale {
            if !packer.node(&self.names[subject], known[subject]) {
                break;
            }
            let last = values.len().wrapping_sub(1);
            for (nth, version) in values.into_iter().enumerate() {
                let value = &self.logs[subject][version as usize - 1];
                if !packer.key_value(&value.key.text(), &value.text, version) {
                    break 'whole;
                }
                let upto = if nth == last { own[subject] } else { version };
                match taken.last_mut() {
                    Some((before, reached)) if *before == subject => *reached = upto,
                    _ => taken.push((subject, upto)),
                }
            }
        }
        (taken, packer.finish())
    }

    /// Versions in (from, to] that no later one up to `to` replaces, oldest first.
    fn values(&self, subject: usize, from: u32, to: u32) -> Vec<u32> {
        let mut replaced = [false; 256];
        let mut values = Vec::new();
        for version in (from + 1..=to).rev() {
            let key = self.logs[subject][version as usize - 1].key;
            if !std::mem::replace(&mut replaced[usize::from(key.0)], true) {
                values.push(version);
            }
        }
        values.reverse();
        values
    }

    fn apply_delta(&mut self, now: u64, member: usize, delta: &[(usize, u32)]) {
        for (subject, version) in delta {
            let place = member * self.names.len() + *subject;
            if self.versions[place] >= *version {
                continue;
            }
            if self.versions[place] == self.delivered[place] {
                if self.pending[member].is_empty() {
                    let phase = self.poll_phases[member];
                    let poll = now + POLL_US - (now + POLL_US - phase) % POLL_US;
                    self.agenda.push(Reverse((poll, true, member)));
                }
                self.pending[member].push(*subject);
            }
            self.versions[place] = *version;
        }
    }

    fn poll(&mut self, now: u64, member: usize) -> Vec<(usize, Input)> {
        let mut inputs = Vec::new();
        for subject in std::mem::take(&mut self.pending[member]) {
            let place = member * self.names.len() + subject;
            let (from, to) = (self.delivered[place], self.versions[place]);
            self.delivered[place] = to;
            for version in self.values(subject, from, to) {
                let value = &self.logs[subject][version as usize - 1];
                inputs.extend(value.input.clone().map(|input| (member, input)));
            }
            for value in &mut self.logs[subject][from as usize..to as usize] {
                value.undelivered -= 1;
                if value.undelivered == 0 && value.counted {
                    self.spread.took_us.push(now - value.at);
                }
            }
        }
        inputs
    }
}

/// Gossip alone: each member has ten adverts and changes one of them each second. For the same with chitchat itself see
/// `gossip::tests::scale` in `embermesh-node`.
pub fn spread_alone(members: usize, seconds: u64, seed: u64) -> GossipStats {
    const ADVERTS: usize = 10;
    let names = (1..=members).map(|n| format!("n{n}")).collect();
    let mut gossip = Gossip::new(names, seed);
    let mut random = Rng::for_scale(seed, 2);
    for member in 0..members {
        gossip.set(0, member, Key::ABOUT, "x".repeat(150), None);
        gossip.set(0, member, Key::FACTS, "0,4096".to_owned(), None);
        gossip.set(0, member, Key::REGISTRY, "0123456789abcdef".to_owned(), None);
        for slot in 0..ADVERTS {
            gossip.set(0, member, Key::advert(slot), advert_text(member, slot, 0), None);
        }
    }
    let second = 1_000 * MS;
    let mut changes: BinaryHeap<_> = (0..members).map(|m| Reverse((random.below(second), m, 0))).collect();
    let (from, until) = (5 * second, (5 + seconds) * second);
    while let Some(Reverse((at, member, nth))) = changes.pop() {
        while gossip.next_at() <= at.min(until) {
            gossip.step();
        }
        if at >= until {
            break;
        }
        gossip.count(at >= from);
        let slot = nth as usize % ADVERTS;
        gossip.set(at, member, Key::advert(slot), advert_text(member, slot, nth + 1), None);
        changes.push(Reverse((at + second, member, nth + 1)));
    }
    gossip.count(false);
    while gossip.next_at() <= until + 5 * second {
        gossip.step();
    }
    gossip.spread.us = until - from;
    gossip.spread
}

/// A realistic advert with a distinct action hash.
fn advert_text(member: usize, slot: usize, nth: u32) -> String {
    let hash = ActionHash(((member * 31 + slot) as u64 * 0x51_2345_6789) & ((1 << 40) - 1));
    format!(
        "{hash},{}",
        Advert { warm: 1 + nth % 3, paused: 0, starting: 0, free_bucket: (nth % 4) as u8, ..Advert::EMPTY }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Distinct inputs: gossip does not look into them.
    fn input(container: u64) -> Input {
        Input::ContainerReady { container }
    }

    fn run_until(gossip: &mut Gossip, until: u64) -> Vec<(usize, Input)> {
        let mut delivered = Vec::new();
        while gossip.next_at() <= until {
            delivered.extend(gossip.step());
        }
        delivered
    }

    #[test]
    fn every_member_hears_the_last_of_each_key_once() {
        let mut gossip = Gossip::new((0..20).map(|n| format!("n{n}")).collect(), 7);
        gossip.count(true);
        for version in 1..=3 {
            gossip.set(0, 4, Key::advert(0), "same".to_owned(), Some(input(version)));
        }
        gossip.set(0, 4, Key::FACTS, "0,128".to_owned(), Some(input(4)));
        let delivered = run_until(&mut gossip, 5_000 * MS);
        for member in (0..20).filter(|m| *m != 4) {
            let inputs: Vec<_> = delivered.iter().filter(|(to, _)| *to == member).map(|(_, input)| input).collect();
            assert_eq!(inputs, [&input(3), &input(4)], "member {member}");
        }
        assert_eq!(gossip.spread.took_us.len(), 4);
    }

    #[test]
    fn the_same_seed_spreads_the_same() {
        assert_eq!(spread_alone(20, 3, 5), spread_alone(20, 3, 5));
        assert_ne!(spread_alone(20, 3, 5), spread_alone(20, 3, 6));
    }
}
