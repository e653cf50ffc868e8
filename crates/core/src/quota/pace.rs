//! Holds back the refusals of a namespace, so that clients which retry at once cost a node little.

use crate::time::{MS, Micros, SECOND, Time};

/// A node sends a namespace one refusal in this time.
const GAP_US: Micros = 10 * MS;
/// A refused body is still read to its end, so each such part of it counts as a further refusal.
const BYTES_PER_GAP: u64 = 64 << 10;
/// How much of a quiet time is saved up for a burst of refusals.
const BURST_US: Micros = SECOND;
const LONGEST_US: Micros = 2 * SECOND;
/// With equal delays, a crowd of clients would come back all at once. Steps of the golden ratio spread it evenly.
const SPREAD_US: Micros = LONGEST_US * 3 / 4;
const SPREAD_STEP_US: Micros = SPREAD_US * 618_034 / 1_000_000;

#[derive(Debug, Default)]
pub struct Pace {
    paid_at: Time,
    spread_us: Micros,
}

impl Pace {
    /// How long the refusal of a request with such a body waits.
    pub fn delay_us(&mut self, now: Time, body_bytes: u64) -> Micros {
        let delay_us = self.paid_at.since(now + BURST_US);
        if delay_us >= LONGEST_US / 2 {
            self.spread_us = (self.spread_us + SPREAD_STEP_US) % SPREAD_US;
            return LONGEST_US - self.spread_us;
        }
        self.paid_at = now.max(self.paid_at) + GAP_US.saturating_mul(1 + body_bytes / BYTES_PER_GAP).min(BURST_US);
        delay_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_refusals_wait_sooner_and_a_crowd_is_spread_out() {
        for (bytes, prompt) in [(0, 101), (4 << 20, 2), (u64::MAX, 2)] {
            let mut pace = Pace::default();
            let mut delays: Vec<_> = (0..1000).map(|_| pace.delay_us(Time::default(), bytes)).collect();
            delays.sort_unstable();
            assert_eq!(delays.partition_point(|delay| *delay == 0), prompt);
            assert!(delays[999] <= LONGEST_US && delays[prompt..].windows(10).all(|ten| ten[9] - ten[0] > 5 * MS));
        }
    }
}
