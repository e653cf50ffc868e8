//! How prices are measured, and how they pass between nodes; see [`crate::price`].

use crate::ids::{ActionHash, ActionId, NodeId};
use crate::node::Node;
use crate::output::Output;
use crate::price::{Prices, Quote, Sample, Source};

impl Node {
    pub fn prices(&self) -> &Prices {
        &self.env.prices
    }

    /// Takes a sample from a container of the newest revision, and brings the run time up to date.
    pub(in crate::node) fn measure(&mut self, number: u64, sample: Option<Sample>) {
        let Some(container) = self.pool.get(number) else { return };
        let is_one_off = self.actions.get(&container.action).is_some_and(|action| action.spec.constraints.is_one_off);
        if is_one_off || self.is_outdated(number) {
            return;
        }
        let key = container.action.price_key();
        let run = self.env.estimates.service(&container.action);
        sample.into_iter().chain(run.map(Sample::Run)).for_each(|sample| self.add_sample(key, sample));
    }

    pub(in crate::node) fn add_sample(&mut self, key: ActionHash, sample: Sample) {
        if self.env.prices.add(key, sample) {
            self.emit(Output::PublishPrices { page: key.page() });
        }
    }

    pub(in crate::node) fn void_price(&mut self, name: &ActionId) {
        if self.env.prices.void(name.price_key()) {
            self.emit(Output::PublishPrices { page: name.price_key().page() });
        }
    }

    pub(in crate::node) fn recall_prices(&mut self, own: Vec<Quote>, others: Vec<Quote>) {
        own.into_iter().for_each(|quote| self.env.prices.merge(quote, Source::Own, false));
        others.into_iter().for_each(|quote| self.env.prices.merge(quote, Source::Unknown, false));
    }

    pub(in crate::node) fn on_prices(&mut self, peer: &NodeId, quotes: Vec<Quote>) {
        for quote in quotes {
            let goes_first = quote.key.weight(peer) > quote.key.weight(&self.id);
            self.env.prices.merge(quote, Source::Peer(peer.clone()), goes_first);
        }
    }

    /// The first live node in rendezvous order gossips a lost peer's quote, for the nodes that join later.
    pub(in crate::node) fn inherit_prices(&mut self, peer: &NodeId) {
        let is_first = |key: ActionHash| self.peers.live().all(|(other, _)| key.weight(other) < key.weight(&self.id));
        for page in self.env.prices.inherit(peer, is_first) {
            self.emit(Output::PublishPrices { page });
        }
    }
}
