//! Bounds the work that strangers can cause with TLS handshakes.
//!
//! Each handshake is charged in advance, and refunded if the peer turns out to be a member. With a deadline for each
//! handshake, that bounds both their rate and their number at any moment.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::time::{Micros, Time};

const EACH_ADDRESS: Rate = Rate { cost_us: 50_000, burst: 64 };
/// Shared by all addresses at which no member is known, so that they can't crowd out the members.
const ALL_UNKNOWN: Rate = Rate { cost_us: 10_000, burst: 256 };
const MOST_ADDRESSES: usize = 4096;

struct Rate {
    cost_us: Micros,
    burst: u64,
}

impl Rate {
    /// When the debt will be paid off with one more handshake, if it is allowed.
    fn charge(&self, paid_at_us: u64, now: Time) -> Option<u64> {
        Some(paid_at_us.max(now.0) + self.cost_us).filter(|paid_at_us| paid_at_us - now.0 <= self.burst * self.cost_us)
    }
}

#[derive(Debug, Default)]
pub struct HandshakeBudget {
    paid_at_us: BTreeMap<IpAddr, u64>,
    unknown_paid_at_us: u64,
    members: BTreeSet<IpAddr>,
}

impl HandshakeBudget {
    /// Whether a handshake with that address may begin.
    pub fn admit(&mut self, from: IpAddr, now: Time) -> bool {
        let Some(own) = EACH_ADDRESS.charge(self.paid_at_us.get(&from).copied().unwrap_or(0), now) else {
            return false;
        };
        if !self.members.contains(&from) {
            let Some(shared) = ALL_UNKNOWN.charge(self.unknown_paid_at_us, now) else { return false };
            self.unknown_paid_at_us = shared;
        }
        if self.paid_at_us.len() >= MOST_ADDRESSES {
            self.paid_at_us.retain(|_, paid_at_us| *paid_at_us > now.0);
        }
        self.paid_at_us.insert(from, own);
        true
    }

    /// The handshake was a member's.
    pub fn refund(&mut self, from: IpAddr) {
        self.paid_at_us.entry(from).and_modify(|at_us| *at_us = at_us.saturating_sub(EACH_ADDRESS.cost_us));
        if self.expect_member(from) {
            self.unknown_paid_at_us = self.unknown_paid_at_us.saturating_sub(ALL_UNKNOWN.cost_us);
        }
    }

    /// Exempts the address from the shared budget, and returns whether that is new.
    pub fn expect_member(&mut self, at: IpAddr) -> bool {
        if self.members.len() >= MOST_ADDRESSES {
            self.members.pop_first();
        }
        self.members.insert(at)
    }
}
