//! G3_views_converge

use std::collections::BTreeMap;

use super::{Checked, FromRecords, Invariant};
use crate::gossiped::LIST_PAGES;
use crate::history::{Glance, Ledger};
use crate::node::Node;
use crate::output::Advert;

pub(super) const INVARIANT: Invariant = Invariant {
    told: FromRecords::Nothing("the time when the network healed is not recorded"),
    at_rest,
    ..Invariant::named(
        "G3_views_converge",
        "after the network heals, each live node's view of every other eventually matches what that node last \
         published",
    )
};

fn at_rest(_: &Ledger, glance: &Glance<'_>) -> Checked {
    for (node, _) in &glance.nodes {
        for (peer, _) in glance.nodes.iter().filter(|(peer, _)| peer.id() != node.id()) {
            believes(node, peer)?;
        }
    }
    Ok(())
}

/// Whether a node takes that peer to have what it has published, no more and no less.
pub fn believes(node: &Node, peer: &Node) -> Result<(), String> {
    let Some(view) = node.peers().view_of(peer.id(), peer.epoch()) else {
        return Err(format!("{} does not consider {} live", node.id(), peer.id()));
    };
    let (believed, published) =
        (view.collect::<BTreeMap<_, _>>(), peer.adverts().published().collect::<BTreeMap<_, _>>());
    // Free slots are counted on as they are asked for; that a container is there is gossip's word.
    let there =
        |advert: Option<&Advert>| advert.map(|a| (a.warm > 0, a.paused > 0, a.starting > 0)).unwrap_or_default();
    for hash in believed.keys().chain(published.keys()) {
        let (believed, published) = (believed.get(hash), published.get(hash));
        if there(believed) != there(published) {
            return Err(format!(
                "{} has a stale view: {} published {published:?}, but the view holds {believed:?}",
                node.id(),
                peer.id()
            ));
        }
    }
    match (0..LIST_PAGES)
        .find(|page| !peer.adverts().page(*page).eq(node.peers().page(peer.id(), *page).iter().copied()))
    {
        Some(page) => Err(format!("{} has a stale page {page} of {}'s list", node.id(), peer.id())),
        None => Ok(()),
    }
}
