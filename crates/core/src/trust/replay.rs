//! Replay protection for sealed datagrams, without clocks or disk.
//!
//! A datagram names its sender's boot id, a counter, and the boot id of its receiver. A window for each sender refuses
//! repeated counters. A receiver that loses its windows draws a new boot id, which no recorded datagram names.

use std::collections::BTreeMap;

use crate::mutations::{Mutation, on};

const MOST_SENDERS: usize = 8192;

/// Random, and new for every socket.
pub type BootId = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    Fresh,
    Replayed,
    /// The datagram names another receiver. Its sender may need to learn this one's boot id.
    Misaddressed,
}

#[derive(Debug)]
pub struct ReplayWindows {
    own: BootId,
    senders: BTreeMap<BootId, Window>,
}

#[derive(Debug, Default)]
struct Window {
    highest: u64,
    /// Bit `n` stands for the counter `highest - n`.
    seen: u128,
}

impl ReplayWindows {
    pub fn new(own: BootId) -> Self {
        Self { own, senders: BTreeMap::new() }
    }

    pub fn boot_id(&self) -> BootId {
        self.own
    }

    /// Full windows must be replaced, under a new boot id. Dropping a single one would allow its replay.
    pub fn is_full(&self) -> bool {
        self.senders.len() >= MOST_SENDERS
    }

    /// Judges an authentic datagram.
    pub fn check(&mut self, sender: BootId, counter: u64, receiver: BootId) -> Freshness {
        if receiver != self.own {
            let is_new = self.senders.get_mut(&sender).is_none_or(|window| window.insert(counter));
            if is_new { Freshness::Misaddressed } else { Freshness::Replayed }
        } else if self.senders.entry(sender).or_default().insert(counter) || on(Mutation::DatagramReplayed) {
            Freshness::Fresh
        } else {
            Freshness::Replayed
        }
    }
}

impl Window {
    /// Whether the counter is new. One that is older than the window counts as seen.
    fn insert(&mut self, counter: u64) -> bool {
        let shifted = |bits: u128, by: u64| if by < u128::BITS.into() { bits << by } else { 0 };
        self.seen = shifted(self.seen, counter.saturating_sub(self.highest));
        self.highest = self.highest.max(counter);
        let unseen = shifted(1, self.highest - counter) & !self.seen;
        self.seen |= unseen;
        unseen != 0
    }
}
