//! What each action costs to start, to resume and to keep. All nodes know all prices, and safety depends on none.
//!
//! A node that measures a clearly different price gives it the next version, and gossips it as a *quote*. The highest
//! version wins. Each quote has one *source* that gossips it, so gossip grows with the actions and not with the nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{ActionHash, NodeId};
use crate::time::{MS, Micros, SECOND};

/// No start counts for more, however long it takes.
pub const MOST_START_US: Micros = 120 * SECOND;
/// Assumed until a start has been measured.
pub(crate) const FIRST_START_US: Micros = 300 * MS;
const FIRST_RESUME_US: Micros = 15 * MS;
/// The most prices on one of the 64 pages. The cheapest is forgotten first.
const PAGE_PRICES: usize = 256;

/// A figure is 0 until it has been measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Price {
    pub start_us: Micros,
    pub resume_us: Micros,
    pub run_us: Micros,
    /// What a paused container holds.
    pub held_mb: u64,
    /// How many runs a container works on at once, if that is fewer than its slots. `run_us` then has no wait inside it.
    pub capacity: u32,
}

/// A price as nodes gossip and store it, with times in whole milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Quote {
    /// From [`ActionId::price_key`](crate::ActionId::price_key).
    pub key: ActionHash,
    pub version: u64,
    /// Some bits of the hash of the revision whose start was measured.
    pub revision: u16,
    pub price: Price,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Sample {
    Start {
        took_us: Micros,
        revision: ActionHash,
    },
    Resume(Micros),
    /// The mean of this node's runs.
    Run(Micros),
    Held(u64),
    /// A container has shown another capacity.
    Capacity {
        slots: u32,
        run_us: Micros,
    },
    /// The mean of one container's runs, without their wait inside it.
    Work(Micros),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Own,
    Peer(NodeId),
    Unknown,
}

#[derive(Debug, Clone, Default)]
pub struct Prices {
    entries: BTreeMap<ActionHash, Entry>,
    changes: u64,
    fixed: Option<Price>,
}

#[derive(Debug, Clone)]
struct Entry {
    quote: Quote,
    /// The quote's price with this node's samples since.
    price: Price,
    source: Source,
}

impl Price {
    /// Never more than a start. Otherwise a few slow resumes would prevent all further ones.
    pub(crate) fn resume_within(self, start_us: Micros) -> Micros {
        if self.resume_us == 0 { FIRST_RESUME_US.min(start_us / 2) } else { self.resume_us.min(start_us) }
    }

    fn differs_from(self, quoted: Self) -> bool {
        let differs = |new: u64, old: u64, noise: u64| (old == 0 && new > 0) || new.abs_diff(old) > old / 4 + noise;
        differs(self.start_us, quoted.start_us, 20 * MS)
            || differs(self.resume_us, quoted.resume_us, 20 * MS)
            || differs(self.run_us, quoted.run_us, 20 * MS + quoted.run_us / 4)
            || differs(self.held_mb, quoted.held_mb, 8)
            || self.capacity != quoted.capacity
    }

    fn in_whole_ms(self) -> Self {
        let [start_us, resume_us, run_us] =
            [self.start_us, self.resume_us, self.run_us].map(|us| us.next_multiple_of(MS));
        Self { start_us, resume_us, run_us, ..self }
    }
}

impl Prices {
    /// One price for all actions that never changes, for a model checker.
    pub fn fixed(start_us: Micros) -> Self {
        Self { fixed: Some(Price { start_us, resume_us: start_us / 2, ..Price::default() }), ..Self::default() }
    }

    /// The price of the revision that started last.
    pub fn get(&self, key: ActionHash) -> Option<Price> {
        self.fixed.or_else(|| Some(self.entries.get(&key)?.price)).filter(|price| price.start_us > 0)
    }

    /// Rises whenever [`Self::quotes`] changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The quotes of which this node is the source, or all others.
    pub fn quotes(&self, own: bool) -> Vec<Quote> {
        self.entries.values().filter(|entry| (entry.source == Source::Own) == own).map(|entry| entry.quote).collect()
    }

    /// The quotes on one page of which this node is the source.
    pub fn page(&self, page: usize) -> Vec<Quote> {
        self.on_page(page).filter(|entry| entry.source == Source::Own).map(|entry| entry.quote).collect()
    }

    pub(crate) fn is_measured(&self, key: ActionHash, revision: ActionHash) -> bool {
        self.fixed.is_some() || self.entries.get(&key).is_some_and(|entry| entry.quote.revision == revision.0 as u16)
    }

    /// Returns whether that makes a new quote.
    pub(crate) fn add(&mut self, key: ActionHash, sample: Sample) -> bool {
        let Some(entry) = self.entry(key) else { return false };
        let (price, mut revision) = (&mut entry.price, entry.quote.revision);
        match sample {
            Sample::Start { took_us, revision: of } => {
                let is_same = std::mem::replace(&mut revision, of.0 as u16) == of.0 as u16;
                price.start_us = average(if is_same { price.start_us } else { 0 }, took_us).min(MOST_START_US);
                if !is_same {
                    price.capacity = 0;
                }
            }
            Sample::Resume(took_us) => price.resume_us = average(price.resume_us, took_us),
            Sample::Capacity { slots, run_us } => *price = Price { capacity: slots, run_us, ..*price },
            Sample::Work(mean_us) => price.run_us = (7 * price.run_us + mean_us) / 8,
            Sample::Run(_) if price.capacity > 0 => {}
            Sample::Run(mean_us) => price.run_us = mean_us,
            Sample::Held(held_mb) => price.held_mb = held_mb,
        }
        let price = price.in_whole_ms();
        let is_news = revision != entry.quote.revision || price.differs_from(entry.quote.price);
        if is_news {
            entry.quote = Quote { key, version: entry.quote.version.saturating_add(1), revision, price };
            entry.source = Source::Own;
            self.changes += 1;
        }
        is_news
    }

    /// The source voids the price of a deleted action. Returns whether this node is that source.
    pub(crate) fn void(&mut self, key: ActionHash) -> bool {
        let own = self.entries.get(&key).filter(|entry| entry.source == Source::Own && entry.price.start_us > 0);
        let Some(version) = own.map(|entry| entry.quote.version.saturating_add(1)) else { return false };
        self.merge(Quote { key, version, revision: 0, price: Price::default() }, Source::Own, true);
        true
    }

    /// Takes a quote unless a later one is known. If this node gossips the same, it stops only if the source `goes_first`.
    pub(crate) fn merge(&mut self, mut quote: Quote, source: Source, goes_first: bool) {
        quote.price.start_us = quote.price.start_us.min(MOST_START_US);
        let Some(entry) = self.entry(quote.key) else { return };
        if quote > entry.quote {
            *entry = Entry { quote, price: quote.price, source };
            self.changes += 1;
        } else if quote == entry.quote && (goes_first || entry.source != Source::Own) {
            let was_own = std::mem::replace(&mut entry.source, source) == Source::Own;
            self.changes += u64::from(was_own);
        }
    }

    /// Becomes the source of the chosen quotes of a peer that is gone. Returns their pages.
    pub(crate) fn inherit(&mut self, peer: &NodeId, is_chosen: impl Fn(ActionHash) -> bool) -> BTreeSet<usize> {
        let (source, mut pages) = (Source::Peer(peer.clone()), BTreeSet::new());
        for (key, entry) in self.entries.iter_mut().filter(|(key, entry)| entry.source == source && is_chosen(**key)) {
            entry.source = Source::Own;
            self.changes += 1;
            pages.insert(key.page());
        }
        pages
    }

    fn on_page(&self, page: usize) -> impl Iterator<Item = &Entry> {
        self.entries.range(ActionHash::on_page(page)).map(|(_, entry)| entry)
    }

    fn entry(&mut self, key: ActionHash) -> Option<&mut Entry> {
        if self.fixed.is_some() {
            return None;
        }
        if !self.entries.contains_key(&key) && self.on_page(key.page()).count() >= PAGE_PRICES {
            let cheapest = self.on_page(key.page()).min_by_key(|entry| entry.price)?.quote.key;
            self.entries.remove(&cheapest);
        }
        let quote = Quote { key, version: 0, revision: 0, price: Price::default() };
        Some(self.entries.entry(key).or_insert(Entry { quote, price: quote.price, source: Source::Unknown }))
    }
}

/// A download or a sick node makes one start slow, but nothing makes one quick by chance. So the average rises slowly, and
/// a far lower sample replaces it.
fn average(mean_us: Micros, sample_us: Micros) -> Micros {
    if mean_us == 0 || sample_us < mean_us / 4 {
        sample_us.max(1)
    } else {
        (7 * mean_us + sample_us.min(8 * mean_us)) / 8
    }
}
