//! What follows from a node's own findings and its peers' reports.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fitness, Health, Heard, Route, UNHEARD_PERIODS};
use crate::ids::{ActionSpec, NodeId};

/// The room for the names in a [`Health`], which has to fit one gossip value.
const UNREACHED_BYTES: usize = 640;
const RELAYED_BYTES: usize = 200;

/// Two nodes are *in touch* if each has a route to the other. A node's *side* is itself and those in touch with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Verdicts {
    /// For gossip.
    pub health: Health,
    /// The routes that are not direct.
    pub routes: BTreeMap<NodeId, Route>,
    /// Of this node and its peers.
    pub ailments: BTreeMap<NodeId, Vec<Ailment>>,
    /// The peers outside this node's side. They count against a majority.
    pub(crate) out_of_touch: BTreeSet<NodeId>,
    /// Those of them that this whole side has lost. For permits they are silent, like the dead.
    pub(crate) lost: BTreeSet<NodeId>,
    /// The starved nodes, unless they are more than half of this side.
    pub(crate) starved: BTreeSet<NodeId>,
}

/// What is wrong with a node, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Ailment {
    /// No route leads from this node to it.
    Unreachable,
    Relayed {
        via: NodeId,
    },
    /// These peers can't connect to this node.
    Unreached {
        by: Vec<NodeId>,
    },
    /// This node is out of touch with a larger side of the mesh.
    CutOff,
    Starved,
    BrokenRuntime(String),
}

impl Verdicts {
    pub(super) fn of(fitness: &Fitness, heard: Heard<'_>) -> Self {
        let (own, well) = (heard.own, Health::default());
        let report = |peer: &NodeId| fitness.reports.get(peer).unwrap_or(&well);
        let routes = heard.peers.iter().map(|peer| (peer.clone(), fitness.links.route(peer)));
        let routes = BTreeMap::from_iter(routes.filter(|(_, route)| *route != Route::Direct));
        let is_in_touch = |peer: &&NodeId| routes.get(peer) != Some(&Route::None) && report(peer).reaches(own);
        let (in_touch, out_of_touch): (Vec<_>, Vec<_>) = heard.peers.iter().partition(is_in_touch);
        let side = in_touch.len() + 1;
        let health = own_health(fitness, &routes, (!out_of_touch.is_empty()).then_some(side));

        // Two sides that share a node would each have a home, and might each have a majority.
        let has_lost = |peer: &NodeId, other| !report(peer).reaches(other) || !report(other).reaches(peer);
        let agrees = |peer: &NodeId, other| {
            has_lost(peer, other) || (fitness.newcomers.contains_key(peer) && fitness.verdicts.lost.contains(other))
        };
        let lost = out_of_touch.iter().filter(|other| in_touch.iter().all(|peer| agrees(peer, other)));
        let all = || heard.peers.iter().map(|peer| (peer, report(peer))).chain([(own, &health)]);
        let starved = all().filter(|(node, health)| health.is_starved && !out_of_touch.contains(node));
        let starved = BTreeSet::from_iter(starved.map(|(node, _)| node.clone()));

        let mut ailments =
            BTreeMap::from_iter(all().map(|(node, health)| (node.clone(), of_node(health, routes.get(node)))));
        let by = Vec::from_iter(heard.peers.iter().filter(|peer| !report(peer).reaches_directly(own)).cloned());
        let is_cut_off = (2 * side < heard.peers.len() + 1
            && out_of_touch.iter().any(|peer| report(peer).side.is_none_or(|theirs| theirs > side)))
            || is_deaf(fitness, heard, side);
        let of_links = [is_cut_off.then_some(Ailment::CutOff), (!by.is_empty()).then_some(Ailment::Unreached { by })];
        ailments.entry(own.clone()).or_default().extend(of_links.into_iter().flatten());
        ailments.retain(|_, ailments| !ailments.is_empty());
        Self {
            lost: lost.map(|peer| (*peer).clone()).collect(),
            out_of_touch: out_of_touch.into_iter().cloned().collect(),
            starved: if 2 * starved.len() <= side { starved } else { BTreeSet::new() },
            health,
            routes,
            ailments,
        }
    }

    /// Whether the others leave the node's roles to its peers.
    pub fn is_sick(&self, node: &NodeId) -> bool {
        self.is_starved(node) || self.has(node, |ailment| matches!(ailment, Ailment::Unreachable | Ailment::CutOff))
    }

    pub fn is_starved(&self, node: &NodeId) -> bool {
        self.starved.contains(node)
    }

    /// Whether a new container of the action would fare badly at the node.
    pub(crate) fn ails(&self, node: &NodeId, spec: &ActionSpec) -> bool {
        let is_its_runtime = |ailment: &Ailment| matches!(ailment, Ailment::BrokenRuntime(label) if Some(&**label) == spec.constraints.runtime);
        self.is_starved(node) || self.has(node, is_its_runtime)
    }

    fn has(&self, node: &NodeId, which: impl Fn(&Ailment) -> bool) -> bool {
        self.ailments.get(node).is_some_and(|ailments| ailments.iter().any(which))
    }
}

fn own_health(fitness: &Fitness, routes: &BTreeMap<NodeId, Route>, side: Option<usize>) -> Health {
    let named = |is_none: bool, most_bytes| {
        let peers = routes.iter().filter(|(_, route)| (**route == Route::None) == is_none).map(|(peer, _)| peer);
        let mut bytes = 0;
        let fitting = peers.take_while(|peer| {
            bytes += peer.as_str().len() + "\"\",".len();
            bytes <= most_bytes
        });
        fitting.cloned().collect()
    };
    let broken = fitness.runtimes.iter().filter(|(_, streak)| streak.is_broken());
    Health {
        is_starved: fitness.processor.is_broken(),
        broken_runtimes: broken.map(|(label, _)| (*label).to_owned()).collect(),
        is_isolated: fitness.links.is_isolated(),
        unreached: named(true, UNREACHED_BYTES),
        relayed: named(false, RELAYED_BYTES),
        side,
    }
}

fn of_node(health: &Health, route: Option<&Route>) -> Vec<Ailment> {
    let link = route.map(|route| match route {
        Route::Via(via) => Ailment::Relayed { via: via.clone() },
        Route::Direct | Route::None => Ailment::Unreachable,
    });
    let runtimes = health.broken_runtimes.iter().cloned().map(Ailment::BrokenRuntime);
    link.into_iter().chain(health.is_starved.then_some(Ailment::Starved)).chain(runtimes).collect()
}

/// Whether more nodes than this side has are alive unheard, and hear more peers. Fewer may just be unable to send.
fn is_deaf(fitness: &Fitness, heard: Heard<'_>, side: usize) -> bool {
    let lasting = fitness.unheard.values().filter(|peer| peer.last_period - peer.first_period >= UNHEARD_PERIODS);
    lasting.filter(|peer| peer.hears > heard.peers.len()).count() > side
}
