//! When to exchange registry entries with a peer: at once for a new digest, and with backoff while digests differ.

use std::time::Duration;

use tokio::time::Instant;

/// How long digests must differ before that alone starts an exchange. Usually gossip is only lagging.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The state of exchanges with one peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct Exchange {
    /// The registry digest that the peer reported last.
    theirs: Option<u64>,
    under_way: bool,
    differing: Option<Differing>,
}

/// A persistent digest mismatch and its backoff.
#[derive(Debug, Clone)]
struct Differing {
    own: u64,
    theirs: u64,
    next: Instant,
    pause: Duration,
}

impl Exchange {
    /// Whether the peer has reported this digest.
    pub(crate) fn agrees(&self, own: u64) -> bool {
        self.theirs == Some(own)
    }

    /// Records the peer's digest. Returns whether to start an exchange.
    pub(crate) fn on_digest(&mut self, theirs: u64, own: u64) -> bool {
        let news = self.theirs.replace(theirs) != Some(theirs);
        news && theirs != own && self.begin()
    }

    /// Returns whether to start an exchange because of a persistent mismatch.
    pub(crate) fn due(&mut self, own: u64, now: Instant) -> bool {
        let Some(theirs) = self.theirs.filter(|theirs| *theirs != own) else {
            self.differing = None;
            return false;
        };
        match &self.differing {
            Some(known) if (known.own, known.theirs) == (own, theirs) => now >= known.next && self.begin(),
            _ => {
                self.differing = Some(Differing { own, theirs, next: now + FIRST_PAUSE, pause: FIRST_PAUSE });
                false
            }
        }
    }

    /// Marks an exchange as running. Returns false if one is running already.
    pub(crate) fn begin(&mut self) -> bool {
        !std::mem::replace(&mut self.under_way, true)
    }

    pub(crate) fn end(&mut self, now: Instant) {
        self.under_way = false;
        if let Some(known) = &mut self.differing {
            known.pause = (known.pause * 2).min(LONGEST_PAUSE);
            known.next = now + known.pause;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_change_that_reaches_all_directly_and_then_by_gossip_makes_no_exchange() {
        let mut exchange = Exchange::default();
        let now = Instant::now();
        assert!(!exchange.on_digest(1, 1));
        // This node has the change. Gossip has not yet reported that the peer has it too.
        assert!(!exchange.due(2, now) && !exchange.due(2, now + SECOND));
        assert!(!exchange.on_digest(2, 2));
        assert!(!exchange.due(2, now + 9 * SECOND));
    }

    #[test]
    fn digests_that_differ_make_an_exchange_at_once_and_then_again_after_pauses_that_grow() {
        let mut exchange = Exchange::default();
        let mut now = Instant::now();
        assert!(exchange.on_digest(2, 1));
        assert!(!exchange.on_digest(3, 1), "one is under way");
        exchange.end(now);
        let mut pauses = Vec::new();
        for _ in 0..6 {
            let since = now;
            while !exchange.due(1, now) {
                now += SECOND;
            }
            pauses.push((now - since).as_secs());
            assert!(!exchange.begin(), "one at a time");
            exchange.end(now);
        }
        assert_eq!(pauses, [2, 4, 8, 16, 30, 30]);
        assert!(exchange.on_digest(4, 1), "news is not held up");
        exchange.end(now);
        assert!(exchange.begin(), "nor is who knows that the peer has what is newer");
    }
}
