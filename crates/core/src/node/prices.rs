//! The prices that the rules use, and how they pass between nodes; see [`crate::price`].

use super::{Action, Node};
use crate::container::Lifecycle;
use crate::ids::{ActionHash, ActionId, NodeId};
use crate::output::Output;
use crate::price::{FIRST_START_US, MOST_START_US, Prices, Quote, Sample, Source};
use crate::time::Micros;

impl Node {
    pub fn prices(&self) -> &Prices {
        &self.env.prices
    }

    /// Until its first start has ended, a revision costs what the last one did, or what that start has taken so far.
    pub(super) fn start_us(&self, action: &Action) -> Micros {
        let start_us = self.env.prices.get(action.price_key).map_or(FIRST_START_US, |price| price.start_us);
        if self.is_priced(action) {
            return start_us;
        }
        let loading = self.current(action).find(|(_, container)| container.state() == Lifecycle::Initializing);
        let so_far_us = loading.map_or(0, |(_, container)| self.now.since(container.since));
        start_us.max(so_far_us).max(action.loaded_at_peer_us.0).min(MOST_START_US)
    }

    pub(super) fn is_priced(&self, action: &Action) -> bool {
        self.env.prices.is_measured(action.price_key, action.priced_revision())
    }

    /// Whether a start outlasts gossip and a round of vetoes, so that planning it with the peers pays.
    pub(super) fn is_slow(&self, action: &Action) -> bool {
        self.start_us(action) >= self.cfg().slow_start_us
    }

    pub(super) fn resume_us(&self, action: &Action) -> Micros {
        self.env.prices.get(action.price_key).unwrap_or_default().resume_within(self.start_us(action))
    }

    /// The mean run time as seen here, or else by the mesh; 0 before the first run.
    pub(super) fn run_us(&self, action: &Action) -> Micros {
        let quoted =
            || self.env.prices.get(action.price_key).filter(|_| self.is_slow(action)).map(|price| price.run_us);
        self.env.estimates.service(&action.spec.action).or_else(quoted).unwrap_or(0)
    }

    /// Takes a sample from a container of the newest revision, and brings the run time up to date.
    pub(super) fn measure(&mut self, number: u64, sample: Option<Sample>) {
        let Some(container) = self.pool.get(number).filter(|_| !self.is_outdated(number)) else { return };
        let (key, run) = (container.action.price_key(), self.env.estimates.service(&container.action));
        sample.into_iter().chain(run.map(Sample::Run)).for_each(|sample| self.add_sample(key, sample));
    }

    pub(super) fn add_sample(&mut self, key: ActionHash, sample: Sample) {
        if self.env.prices.add(key, sample) {
            self.emit(Output::PublishPrices { page: key.page() });
        }
    }

    pub(super) fn void_price(&mut self, name: &ActionId) {
        if self.env.prices.void(name.price_key()) {
            self.emit(Output::PublishPrices { page: name.price_key().page() });
        }
    }

    pub(super) fn recall_prices(&mut self, own: Vec<Quote>, others: Vec<Quote>) {
        own.into_iter().for_each(|quote| self.env.prices.merge(quote, Source::Own, false));
        others.into_iter().for_each(|quote| self.env.prices.merge(quote, Source::Unknown, false));
    }

    pub(super) fn on_prices(&mut self, peer: &NodeId, quotes: Vec<Quote>) {
        for quote in quotes {
            let goes_first = quote.key.weight(peer) > quote.key.weight(&self.id);
            self.env.prices.merge(quote, Source::Peer(peer.clone()), goes_first);
        }
    }

    /// The first live node in rendezvous order gossips a lost peer's quote, for the nodes that join later.
    pub(super) fn inherit_prices(&mut self, peer: &NodeId) {
        let is_first = |key: ActionHash| self.peers.live().all(|(other, _)| key.weight(other) < key.weight(&self.id));
        for page in self.env.prices.inherit(peer, is_first) {
            self.emit(Output::PublishPrices { page });
        }
    }
}
