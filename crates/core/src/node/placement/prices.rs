//! How prices are measured, and how they pass between nodes; see [`crate::price`].

use crate::ids::{ActionHash, ActionId, NodeId};
use crate::node::Node;
use crate::output::Output;
use crate::parts::effects::Effects;
use crate::parts::peer_view::PeerView;
use crate::price::{Prices, Quote, Sample, Source};

impl Node {
    /// Takes a sample from a container of the newest revision, and brings the run time up to date.
    pub(in crate::node) fn measure(&mut self, number: u64, sample: Option<Sample>) {
        let Some(container) = self.pool.get(number) else { return };
        let is_one_off = self.actions.get(&container.action).is_some_and(|action| action.spec.constraints.is_one_off);
        if is_one_off || self.is_outdated(number) {
            return;
        }
        let key = container.action.price_key();
        let run = self.env.estimates.service(&container.action);
        for sample in sample.into_iter().chain(run.map(Sample::Run)) {
            self.env.prices.add_sample(key, sample, &mut self.env.effects);
        }
    }
}

impl Prices {
    pub(in crate::node) fn add_sample(&mut self, key: ActionHash, sample: Sample, effects: &mut Effects) {
        if self.add(key, sample) {
            effects.emit(Output::PublishPrices { page: key.page() });
        }
    }

    pub(in crate::node) fn void_action(&mut self, name: &ActionId, effects: &mut Effects) {
        if self.void(name.price_key()) {
            effects.emit(Output::PublishPrices { page: name.price_key().page() });
        }
    }

    pub(in crate::node) fn recall(&mut self, own: Vec<Quote>, others: Vec<Quote>) {
        own.into_iter().for_each(|quote| self.merge(quote, Source::Own, false));
        others.into_iter().for_each(|quote| self.merge(quote, Source::Unknown, false));
    }

    pub(in crate::node) fn on_quotes(&mut self, peer: &NodeId, quotes: Vec<Quote>, own: &NodeId) {
        for quote in quotes {
            let goes_first = quote.key.weight(peer) > quote.key.weight(own);
            self.merge(quote, Source::Peer(peer.clone()), goes_first);
        }
    }

    /// The first live node in rendezvous order gossips a lost peer's quote, for the nodes that join later.
    pub(in crate::node) fn on_peer_down(
        &mut self,
        peer: &NodeId,
        own: &NodeId,
        peers: &PeerView,
        effects: &mut Effects,
    ) {
        let is_first = |key: ActionHash| peers.live().all(|(other, _)| key.weight(other) < key.weight(own));
        for page in self.inherit(peer, is_first) {
            effects.emit(Output::PublishPrices { page });
        }
    }
}
