//! Bounds what connections can cost a secured node before they have shown a valid key.
//!
//! A user looks like a stranger at first and may come from anywhere, so no newcomer is turned away. Instead the address
//! with the most connections loses its oldest, and addresses take turns at a limited rate of work.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Strangers together get one handshake or request in this time, after a burst.
const TURN: Duration = Duration::from_millis(4);
const BURST: u32 = 256;
const MOST_LEAVING: usize = 64;

/// Tokio's mutex serves its waiters in order.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(super) struct Strangers {
    capacity: usize,
    table: Mutex<Table>,
    /// Holds at most one connection of each source.
    queue: Queue,
}

#[derive(Debug)]
struct Table {
    sources: HashMap<IpAddr, Source>,
    connections: usize,
    /// Evicted connections that are still open.
    leaving: usize,
    last_number: u64,
    /// When the turns taken so far are paid off.
    paid_at: Instant,
}

#[derive(Debug, Default)]
struct Source {
    connections: BTreeMap<u64, CancellationToken>,
    queue: Arc<Queue>,
}

/// One connection's place among the strangers.
#[derive(Debug)]
pub(super) struct Stranger {
    all: Arc<Strangers>,
    source: IpAddr,
    number: u64,
    queue: Arc<Queue>,
    is_charged: bool,
    /// Cancelled when the connection must close to make room.
    pub(super) evicted: CancellationToken,
}

impl Strangers {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        let table =
            Table { sources: HashMap::new(), connections: 0, leaving: 0, last_number: 0, paid_at: Instant::now() };
        Arc::new(Self { capacity, table: Mutex::new(table), queue: Queue::default() })
    }

    pub(super) fn admit(self: &Arc<Self>, from: IpAddr) -> Stranger {
        let mut table = self.table.lock();
        if table.connections >= self.capacity
            && let Some(evicted) = table.remove_greediest()
        {
            evicted.cancel();
            table.leaving += 1;
        }
        table.connections += 1;
        table.last_number += 1;
        let (source, number, evicted) = (source_of(from), table.last_number, CancellationToken::new());
        let own = table.sources.entry(source).or_default();
        own.connections.insert(number, evicted.clone());
        Stranger { all: self.clone(), source, number, queue: own.queue.clone(), is_charged: false, evicted }
    }

    /// Whether newcomers should wait until evicted connections have closed. Otherwise these would fill the server in a burst.
    pub(super) fn is_making_room(&self) -> bool {
        self.table.lock().leaving >= MOST_LEAVING
    }
}

impl Table {
    /// Removes the oldest connection of the source that has the most.
    fn remove_greediest(&mut self) -> Option<CancellationToken> {
        let ranks = self.sources.iter().filter_map(|(source, Source { connections, .. })| {
            Some((connections.len(), Reverse(*connections.keys().next()?), *source))
        });
        let (_, Reverse(oldest), source) = ranks.max()?;
        self.remove(source, oldest)
    }

    fn remove(&mut self, source: IpAddr, number: u64) -> Option<CancellationToken> {
        let connections = &mut self.sources.get_mut(&source)?.connections;
        let removed = connections.remove(&number)?;
        if connections.is_empty() {
            self.sources.remove(&source);
        }
        self.connections -= 1;
        Some(removed)
    }

    fn try_charge(&mut self, now: Instant) -> bool {
        let is_allowed = self.paid_at < now + BURST * TURN;
        if is_allowed {
            self.paid_at = self.paid_at.max(now) + TURN;
        }
        is_allowed
    }
}

impl Stranger {
    /// The caller bounds the wait.
    pub(super) async fn take_turn(&mut self) {
        let _first_of_source = self.queue.lock().await;
        let _first_of_all = self.all.queue.lock().await;
        while !self.all.table.lock().try_charge(Instant::now()) {
            sleep(TURN).await;
        }
        self.is_charged = true;
    }

    /// Gives the last turn back, because it served a user.
    pub(super) fn refund(&mut self) {
        if std::mem::take(&mut self.is_charged) {
            self.all.table.lock().paid_at -= TURN;
        }
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        let mut table = self.all.table.lock();
        if table.remove(self.source, self.number).is_none() {
            table.leaving -= 1;
        }
    }
}

/// A host with IPv6 can choose any address of its /64.
pub(super) fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::task::JoinSet;

    use super::*;

    const USER: [u8; 4] = [10, 0, 0, 1];

    #[test]
    fn the_source_with_the_most_connections_loses_its_oldest() {
        let strangers = Strangers::new(4);
        let sources = ["::ffff:10.0.0.1", "::ffff:10.0.0.2", "fd00::1", "fd00::2", "fd00::3", "10.0.0.3", "10.0.0.4"];
        let all = sources.map(|from| strangers.admit(from.parse().unwrap()));
        assert_eq!(all.each_ref().map(|one| u8::from(one.evicted.is_cancelled())), [1, 0, 1, 1, 0, 0, 0]);
        drop(all);
        let table = strangers.table.lock();
        assert_eq!((table.connections, table.sources.len()), (0, 0));
    }

    #[test]
    fn a_burst_waits_for_the_connections_that_it_has_evicted() {
        let strangers = Strangers::new(4);
        let mut open = Vec::from_iter((0..4 + MOST_LEAVING).map(|_| strangers.admit(USER.into())));
        open.pop();
        assert!(strangers.is_making_room());
        open.remove(0);
        assert!(!strangers.is_making_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_is_held_to_the_rate_and_another_source_does_not_wait_behind_it() {
        let (strangers, began) = (Strangers::new(2_000), Instant::now());
        let crowd = (0..BURST + 1_000).map(|_| strangers.admit([10, 0, 0, 2].into()));
        let crowd: JoinSet<_> = crowd.map(|mut one| async move { one.take_turn().await }).collect();
        sleep(10 * TURN).await;
        strangers.admit(USER.into()).take_turn().await;
        assert!(began.elapsed() <= 13 * TURN, "{:?}", began.elapsed());
        crowd.join_all().await;
        assert!(began.elapsed() >= 1_000 * TURN, "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn users_are_not_held_to_the_rate() {
        let (strangers, began) = (Strangers::new(1), Instant::now());
        for _ in 0..10 * BURST {
            let mut user = strangers.admit(USER.into());
            user.take_turn().await;
            user.refund();
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
