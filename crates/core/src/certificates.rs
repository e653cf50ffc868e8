//! When a certificate for a service's host is ordered by ACME, and by which node. All times are Unix time.
//!
//! Nodes share what they know of orders, but take no lock: a second order does no harm beyond the CA's rate limits.
//! The numbers keep within those of Let's Encrypt.

use std::collections::BTreeSet;

use crate::NodeId;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A node gives an order up after this time.
pub const LONGEST_ORDER_MS: u64 = 3 * MINUTE_MS;
/// The pause after each failure. A host may fail five times an hour, and once a day in the long run.
const PAUSES_MS: [u64; 8] = [10_000, MINUTE_MS, 10 * MINUTE_MS, HOUR_MS, 2 * HOUR_MS, 4 * HOUR_MS, 8 * HOUR_MS, DAY_MS];
/// The longest pause once the service has changed, since its owner may have mended the cause.
const PAUSE_AFTER_CHANGE_MS: u64 = 15 * MINUTE_MS;
/// A pause leaves time for so many more tries before the certificate expires. Afterwards the pauses grow in the same way.
const TRIES_BEFORE_EXPIRY: u64 = 8;
/// In this time the CA forgives a host two failures.
const TWO_FAILURES_MS: u64 = 24 * MINUTE_MS;
/// The next node steps in if the one before it has not begun an order for so long, as with a full disk.
const TAKEOVER_MS: u64 = MINUTE_MS;
/// An account may place 300 orders in this time.
const BUDGET_PERIOD_MS: u64 = 3 * HOUR_MS;
const MESH_BUDGET: usize = 250;
const NAMESPACE_BUDGET: usize = 100;
/// The pauses allow about so many orders for one host in the budget's period.
const ORDERS_PER_PERIOD: usize = 7;
const EARLIEST_WARNING_MS: u64 = 21 * DAY_MS;

/// The time in which a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub from_ms: u64,
    pub until_ms: u64,
}

/// The latest order for a host.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Attempt {
    pub node: NodeId,
    /// That of the host's service.
    pub namespace: String,
    pub began_ms: u64,
    /// The orders between the last success and this one.
    pub earlier_failures: usize,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum Outcome {
    /// The order is under way, or its node has died.
    Open,
    Issued,
    Failed {
        cause: String,
        /// The CA wants no order before this time.
        retry_ms: Option<u64>,
    },
}

impl Validity {
    pub fn covers(self, now_ms: u64) -> bool {
        (self.from_ms..self.until_ms).contains(&now_ms)
    }

    /// In its last third.
    pub fn needs_renewal(self, now_ms: u64) -> bool {
        self.until_ms.saturating_sub(now_ms) <= self.length_ms() / 3
    }

    /// Whether its renewal is so late that the operator should know.
    pub fn expires_soon(self, now_ms: u64) -> bool {
        self.until_ms.saturating_sub(now_ms) <= EARLIEST_WARNING_MS.min(self.length_ms() / 4)
    }

    fn length_ms(self) -> u64 {
        self.until_ms.saturating_sub(self.from_ms)
    }
}

impl Attempt {
    /// The failures in a row, if another order follows this one.
    pub fn failures(&self) -> usize {
        if self.outcome == Outcome::Issued { 0 } else { self.earlier_failures + 1 }
    }

    /// The earliest time of the next order. `changed_ms` is when the host's service was last changed, and `expiry_ms` is
    /// that of its certificate.
    pub fn next_ms(&self, changed_ms: u64, expiry_ms: Option<u64>, orderers: &BTreeSet<NodeId>) -> u64 {
        let mut pause_ms = PAUSES_MS[self.failures().clamp(1, PAUSES_MS.len()) - 1];
        if changed_ms > self.began_ms {
            pause_ms = pause_ms.min(PAUSE_AFTER_CHANGE_MS);
        }
        if let Some(expiry_ms) = expiry_ms {
            pause_ms = pause_ms.min(PAUSE_AFTER_CHANGE_MS.max(expiry_ms.abs_diff(self.began_ms) / TRIES_BEFORE_EXPIRY));
        }
        let held_ms = match self.outcome {
            Outcome::Open if orderers.contains(&self.node) => self.began_ms + LONGEST_ORDER_MS,
            Outcome::Failed { retry_ms: Some(retry_ms), .. } => retry_ms.min(self.began_ms + 7 * DAY_MS),
            _ => 0,
        };
        held_ms.max(self.began_ms + pause_ms)
    }

    /// Whether an attempt at that time may try the other challenge too, if the CA can't check the usual one.
    pub fn allows_both_challenges(&self, now_ms: u64) -> bool {
        // Four of the shortest pauses in the long run leave room for a fifth order.
        self.failures().is_multiple_of(4) || now_ms >= self.began_ms + TWO_FAILURES_MS
    }

    /// Whether it no longer bears on any pause or budget.
    pub fn is_stale(&self, now_ms: u64) -> bool {
        now_ms > self.next_ms(0, None, &BTreeSet::new()) + DAY_MS
    }
}

/// Whether `own` places an order that has been due for `due_ms`. Each failure passes the turn on to the next node.
pub fn has_turn(own: &NodeId, orderers: &BTreeSet<NodeId>, failures: usize, due_ms: u64) -> bool {
    let mut line = orderers.iter().cycle().skip(failures).take(orderers.len());
    line.position(|node| node == own).is_some_and(|place| due_ms >= place as u64 * TAKEOVER_MS)
}

/// Whether the namespace may have another order, beside the latest ones of all hosts.
pub fn is_within_budget(namespace: &str, latest: &[Attempt], now_ms: u64) -> bool {
    let recent = latest.iter().filter(|attempt| now_ms < attempt.began_ms + BUDGET_PERIOD_MS);
    let orders = |attempt: &Attempt| ORDERS_PER_PERIOD.min(attempt.earlier_failures + attempt.failures().min(1) + 1);
    recent.clone().map(orders).sum::<usize>() < MESH_BUDGET
        && recent.filter(|attempt| attempt.namespace == namespace).map(orders).sum::<usize>() < NAMESPACE_BUDGET
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED: Outcome = Outcome::Failed { cause: String::new(), retry_ms: None };

    fn attempt(began_ms: u64, earlier_failures: usize, outcome: Outcome) -> Attempt {
        Attempt { node: NodeId::new("a"), namespace: "lab".to_owned(), began_ms, earlier_failures, outcome }
    }

    fn nodes(names: &str) -> BTreeSet<NodeId> {
        names.split(' ').map(NodeId::new).collect()
    }

    #[test]
    fn a_failing_host_stays_within_five_orders_and_one_more_every_twelve_minutes_however_often_it_is_deployed() {
        let mut now_ms = 0;
        let mut orders = 2;
        for failures in 0..50 {
            assert!(orders <= 5 + now_ms / (12 * MINUTE_MS));
            let last = attempt(now_ms, failures, FAILED);
            now_ms = last.next_ms(u64::MAX, None, &nodes("a"));
            orders += 1 + u64::from(last.allows_both_challenges(now_ms));
        }
    }

    #[test]
    fn a_change_of_the_service_shortens_the_pause_but_not_what_the_ca_has_asked_for() {
        let limited = Outcome::Failed { cause: String::new(), retry_ms: Some(HOUR_MS) };
        let next = |(outcome, changed_ms)| attempt(0, 20, outcome).next_ms(changed_ms, None, &nodes("a"));
        assert_eq!([(FAILED, 0), (FAILED, 1), (limited, 1)].map(next), [DAY_MS, 15 * MINUTE_MS, HOUR_MS]);
    }

    #[test]
    fn the_pauses_shrink_as_a_certificate_nears_its_end() {
        let next = |left_ms| attempt(0, 20, FAILED).next_ms(0, Some(left_ms), &nodes("a"));
        assert_eq!([30 * DAY_MS, DAY_MS, HOUR_MS].map(next), [DAY_MS, 3 * HOUR_MS, 15 * MINUTE_MS]);
    }

    #[test]
    fn an_open_order_is_awaited_only_while_its_node_lives() {
        let next = |live| attempt(0, 0, Outcome::Open).next_ms(0, None, &nodes(live));
        assert_eq!(["a b", "b"].map(next), [LONGEST_ORDER_MS, 10_000]);
    }

    #[test]
    fn one_node_orders_until_it_fails_or_tarries() {
        let all = nodes("a b c");
        let ordering = |(failures, due_ms)| {
            String::from_iter(all.iter().filter(|node| has_turn(node, &all, failures, due_ms)).map(NodeId::as_str))
        };
        assert_eq!([(0, 0), (1, 0), (3, 0), (2, TAKEOVER_MS)].map(ordering), ["a", "b", "a", "ac"]);
    }

    #[test]
    fn a_namespace_with_many_failing_hosts_leaves_orders_for_the_others() {
        let latest = vec![attempt(0, 9, FAILED); 20];
        let may = |(namespace, now_ms)| is_within_budget(namespace, &latest, now_ms);
        assert_eq!([("lab", 1), ("shop", 1), ("lab", BUDGET_PERIOD_MS)].map(may), [false, true, true]);
    }

    #[test]
    fn a_certificate_is_renewed_before_anybody_is_warned() {
        for (days, renewed, warned) in [(90, 60, 69), (6, 4, 5)] {
            let validity = Validity { from_ms: 0, until_ms: days * DAY_MS };
            assert_eq!((0..days).find(|day| validity.needs_renewal(day * DAY_MS)), Some(renewed));
            assert_eq!((0..days).find(|day| validity.expires_soon(day * DAY_MS)), Some(warned));
        }
    }
}
