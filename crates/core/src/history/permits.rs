//! The checker's account of limited containers, and of whether the nodes agree on who lives.
//!
//! Nodes have no common clock, so time is the order of the records. A container counts from its first run to its latest.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::Life;
use super::{Fact, Record};
use crate::container::Lifecycle;
use crate::ids::{ContainerId, Epoch, NodeId};
use crate::quota::Limit;
use crate::time::Time;

#[derive(Debug, Clone, Default)]
pub(super) struct Permits {
    /// The number of records since the first about limits.
    position: u64,
    counted: BTreeMap<ContainerId, BTreeMap<String, Count>>,
    /// By what is limited and the limit's value.
    spans: BTreeMap<(String, u64), Vec<Span>>,
    /// An observer, and a peer that it takes for dead in that epoch.
    suspected: BTreeSet<(NodeId, NodeId, Epoch)>,
    /// An observer, a peer that has acted unseen by it, and the observer's time before that.
    missed: BTreeMap<(NodeId, NodeId), Time>,
    /// After the nodes have disagreed: the time of each one's first record since.
    agreed_since: Option<BTreeMap<(NodeId, Epoch), Time>>,
}

#[derive(Debug, Clone, Copy)]
struct Count {
    amount: u64,
    most: u64,
    /// Its place in `spans`.
    span: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
struct Span {
    first: u64,
    last: u64,
    amount: u64,
}

impl Permits {
    /// A limit that a run of the container shows to have been passed: what is limited, its value and the use.
    pub(super) fn passed(&self, container: &ContainerId, record: &Record, life: &Life) -> Option<(&str, u64, u64)> {
        let counts = self.counted.get(container).filter(|_| !self.shows_dissent(record, life))?;
        counts.iter().find_map(|(of, count)| {
            let spans = self.spans.get(&(of.clone(), count.most))?;
            let own = spans[count.span?];
            let since = || spans.iter().filter(|other| other.last > own.last);
            let beside = |at| since().filter(|o| (o.first..=o.last).contains(&at)).map(|o| o.amount).sum::<u64>();
            let used = own.amount + since().map(|other| beside(other.last)).max()?;
            (used > count.most).then_some((of.as_str(), count.most, used))
        })
    }

    /// Applies a record that `lives` do not have yet.
    pub(super) fn apply(&mut self, record: &Record, lives: &BTreeMap<NodeId, Life>) {
        if self.position == 0
            && !matches!(record.what, Fact::Lent { .. } | Fact::Suspects { .. } | Fact::Counted { .. })
        {
            return;
        }
        self.position += 1;
        let Some(life) = lives.get(&record.node).filter(|life| life.epoch == record.epoch) else {
            self.suspected.retain(|(observer, ..)| *observer != record.node);
            return self.missed.retain(|(observer, _), _| *observer != record.node);
        };
        self.follow_views(record, life, lives);
        let since =
            self.agreed_since.as_mut().map(|all| *all.entry((record.node.clone(), record.epoch)).or_insert(record.at));
        let is_settled = since.is_none_or(|since| record.at.since(since) >= life.premises.excess_within_us);
        let id = |number: &u64| ContainerId { owner: record.node.clone(), epoch: record.epoch, number: *number };
        match &record.what {
            Fact::Counted { container, of, amount, most } => {
                let count = Count { amount: *amount, most: *most, span: None };
                self.counted.entry(id(container)).or_default().insert(of.clone(), count);
            }
            Fact::Moved { container, to: Lifecycle::Paused } => {
                let counts = self.counted.get_mut(&id(container));
                counts.into_iter().for_each(|counts| counts.retain(|of, _| !of.starts_with(Limit::Memory.name())));
            }
            Fact::Gone { container } => drop(self.counted.remove(&id(container))),
            Fact::RunBegan { container, .. } if is_settled => {
                for (of, count) in self.counted.get_mut(&id(container)).into_iter().flatten() {
                    let spans = self.spans.entry((of.clone(), count.most)).or_default();
                    let at = *count.span.get_or_insert(spans.len());
                    spans.resize(spans.len().max(at + 1), Span { first: self.position, last: 0, amount: count.amount });
                    spans[at].last = self.position;
                }
            }
            _ => {}
        }
    }

    fn follow_views(&mut self, record: &Record, life: &Life, lives: &BTreeMap<NodeId, Life>) {
        let node = &record.node;
        if self.shows_dissent(record, life) {
            self.agreed_since = Some(BTreeMap::new());
            self.spans.clear();
            self.counted.values_mut().flatten().for_each(|(_, count)| count.span = None);
            self.missed.retain(|(observer, _), _| observer != node);
        }
        match &record.what {
            Fact::Suspects { peer, epoch } => drop(self.suspected.insert((node.clone(), peer.clone(), *epoch))),
            Fact::PeerUp { peer, .. } => {
                self.suspected.retain(|(observer, suspect, _)| (observer, suspect) != (node, peer));
                self.missed.remove(&(node.clone(), peer.clone()));
            }
            _ => {}
        }
        for (observer, other) in
            lives.iter().filter(|(o, other)| *o != node && other.shown.get(node) != Some(&life.epoch))
        {
            self.missed.entry((observer.clone(), node.clone())).or_insert(other.last.0.1);
        }
    }

    /// Whether a node was taken for dead while it lived, or has not been seen in the time that gossip may take.
    fn shows_dissent(&self, record: &Record, life: &Life) -> bool {
        let is_wrong = |(observer, peer, epoch): &(NodeId, NodeId, Epoch)| match &record.what {
            Fact::PeerUp { peer: back, epoch: now } if *observer == record.node => (peer, epoch) == (back, now),
            _ => (peer, *epoch) == (&record.node, record.epoch),
        };
        let is_late = |since: &Time| record.at.since(*since) > life.premises.news_within_us;
        self.suspected.iter().any(is_wrong)
            || self.missed.iter().any(|((o, _), since)| *o == record.node && is_late(since))
    }
}
