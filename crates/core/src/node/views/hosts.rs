//! Which nodes may run an action, and which suit it best.

mod rank;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::copies;
use crate::fitness::Verdicts;
use crate::ids::{ActionHash, ActionId, ActionSpec, NodeId};
use crate::mutations::{Mutation, on};
use crate::node::action::{Action, Actions};
use crate::parts::peer_view::{Peer, PeerView};
use crate::placement::{Profile, Wishes};
use crate::pressure::{Paging, Pressure};
use crate::quota::Quotas;
use crate::time::{Micros, SECOND};

pub(in crate::node) use self::rank::HostRank;

/// The assumed speed of a fetch: about a gigabit link.
const BYTES_PER_US: u64 = 100;
/// How much longer than usual a call waits for starts that fetch code.
pub(in crate::node) const LONGEST_FETCH_US: Micros = 3_600 * SECOND;

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Hosts<'n> {
    pub(in crate::node) id: &'n NodeId,
    pub(in crate::node) profile: &'n Profile,
    pub(in crate::node) is_draining: bool,
    pub(in crate::node) pressure: Pressure,
    pub(in crate::node) paging: Paging,
    pub(in crate::node) peers: &'n PeerView,
    pub(in crate::node) quotas: &'n Quotas,
    pub(in crate::node) verdicts: &'n Verdicts,
    pub(in crate::node) missing_bytes: &'n MissingBytes,
}

impl<'n> Hosts<'n> {
    /// The peers that could start a container of the action.
    pub(in crate::node) fn starters(self, action: &'n Action) -> impl Iterator<Item = (&'n NodeId, &'n Peer)> {
        self.peers.serving().filter(move |(name, peer)| {
            !self.shuns(name, &action.spec)
                && self.may_host(peer, action)
                && peer.profile.as_ref().is_none_or(|profile| profile.has_runtime(&action.spec))
        })
    }

    /// Whether the action prefers no peer with room to this node.
    pub(in crate::node) fn suits_best(&self, action: &Action) -> bool {
        let spec = &action.spec;
        !self.starters(action).any(|(name, peer)| self.prefers(name, spec, peer.room.fit(spec.memory_mb)))
    }

    /// Deals the containers out in turn: to the nodes that the action prefers first, and then in rendezvous order. A
    /// zone gets its second only when each has one.
    pub(in crate::node) fn warm_shares(&self, action: &Action, with_self: bool) -> Vec<(&'n NodeId, u32)> {
        let wanted = action.spec.constraints.min_warm as usize;
        let wishes = self.wishes(&action.spec);
        if wanted == 0 || self.quotas.is_joining() {
            return Vec::new();
        }
        let serving =
            self.profiles().filter(|(node, _)| (with_self && **node == *self.id) || self.peers.is_serving(node));
        let fit = serving.filter(|(node, _)| !self.shuns(node, &action.spec));
        let profiles = fit.filter_map(|(node, profile)| Some((node, profile?)));
        let mut nodes =
            Vec::from_iter(profiles.filter(|(_, profile)| profile.fits(wishes) && profile.has_runtime(&action.spec)));
        nodes.sort_by_key(|(node, profile)| Reverse((profile.preference(wishes), action.hash.weight(node))));
        let mut in_zones = BTreeMap::new();
        let mut nodes = Vec::from_iter(nodes.into_iter().map(|(node, profile)| {
            let nth_of_zone =
                profile.zone().map_or(0, |zone| *in_zones.entry(zone).and_modify(|n| *n += 1).or_insert(0));
            (node, (Reverse(profile.preference(wishes)), nth_of_zone))
        }));
        nodes.sort_by_key(|(_, order)| *order);
        let share = |place| (place..wanted).step_by(nodes.len()).count() as u32;
        nodes.iter().take(wanted).enumerate().map(|(place, (node, _))| (*node, share(place))).collect()
    }

    pub(in crate::node) fn belongs_here(&self, spec: &ActionSpec) -> bool {
        self.fits(spec) && !self.lacks_majority(spec)
    }

    /// Whether the action belongs here, given a majority.
    pub(in crate::node) fn fits(&self, spec: &ActionSpec) -> bool {
        self.profile.fits(self.wishes(spec))
    }

    /// Whether only peers that drain could run the action.
    pub(in crate::node) fn are_all_drained(&self, action: &Action) -> bool {
        !self.belongs_here(&action.spec)
            && self.peers.live().any(|(_, peer)| self.may_host(peer, action))
            && !self.peers.serving().any(|(_, peer)| self.may_host(peer, action))
    }

    pub(in crate::node) fn lacks_majority(&self, spec: &ActionSpec) -> bool {
        spec.constraints.needs_majority && !self.has_majority() && !on(Mutation::MinorityServes)
    }

    /// Until gossip has brought its profile, a peer gets no action that has labels, limits or secrets.
    pub(in crate::node) fn may_host(&self, peer: &Peer, action: &Action) -> bool {
        let wishes = self.wishes(&action.spec);
        match &peer.profile {
            Some(profile) => profile.fits(wishes),
            None => {
                wishes.required().next().is_none()
                    && action.spec.constraints.secrets.is_empty()
                    && !self.quotas.is_limited(&action.spec)
            }
        }
    }

    /// Whether new containers of the action are left to other nodes. A sick node still gets what no other can run.
    pub(in crate::node) fn shuns(&self, node: &NodeId, spec: &ActionSpec) -> bool {
        let serves = |other: &NodeId| if *other == *self.id { !self.is_draining } else { self.peers.is_serving(other) };
        self.verdicts.ails(node, spec)
            && self.profiles().any(|(other, profile)| {
                profile.is_some_and(|profile| profile.fits(self.wishes(spec)) && profile.has_runtime(spec))
                    && serves(other)
                    && !self.verdicts.ails(other, spec)
            })
    }

    /// Whether the containers that the node has are left alone too. Those of a broken runtime still work.
    pub(in crate::node) fn shuns_containers(&self, node: &NodeId, spec: &ActionSpec) -> bool {
        self.verdicts.is_starved(node) && self.shuns(node, spec)
    }

    pub(in crate::node) fn is_in_own_zone(&self, name: &NodeId) -> bool {
        let theirs = || self.peers.get(name)?.profile.as_ref()?.zone();
        self.profile.zone().is_some_and(|own| Some(own) == theirs())
    }

    /// How long a node would take to fetch what it lacks of a revision.
    pub(in crate::node) fn fetch_us(&self, node: &NodeId, spec: &ActionSpec) -> Micros {
        let missing = spec.constraints.bundles.iter().map(|bundle| {
            if node == self.id
                && let Some(measured) = self.missing_bytes.0.get(&bundle_key(spec.action.namespace(), &bundle.hash))
            {
                *measured
            } else if self.likely_has(node, spec) {
                0
            } else {
                bundle.bytes
            }
        });
        (missing.fold(0, u64::saturating_add) / BYTES_PER_US).min(LONGEST_FETCH_US)
    }

    pub(in crate::node) fn own_fetch_us(&self, action: &Action) -> Micros {
        self.fetch_us(self.id, &action.spec)
    }

    /// Gossip doesn't say who has a bundle. A peer is taken to have it if it has tried or run the revision, or is to keep a
    /// copy. A wrong guess costs a fetch.
    fn likely_has(&self, node: &NodeId, spec: &ActionSpec) -> bool {
        let name = spec.action.published();
        spec.constraints.tried_on.as_ref() == Some(node)
            || self.peers.advert(node, spec.action_hash()).is_some_and(|advert| advert.warm > 0 || advert.paused > 0)
            || copies::keeps(node, &bundle_key(name.namespace(), name.name()), self.profiles().map(|(other, _)| other))
    }

    /// The profiles of this node and of the live peers. A peer has none until gossip has brought it.
    pub fn profiles(self) -> impl Iterator<Item = (&'n NodeId, Option<&'n Profile>)> {
        self.peers.live().map(|(name, peer)| (name, peer.profile.as_deref())).chain([(self.id, Some(self.profile))])
    }

    pub fn wishes(&self, spec: &'n ActionSpec) -> Wishes<'n> {
        Wishes { spec, of_namespace: self.quotas.limits(spec.action.namespace()).map_or(&[], |limits| &limits.require) }
    }

    /// The memory that the action may use, if this node is dedicated to others.
    pub(in crate::node) fn open_mb(&self, name: &ActionId, actions: &Actions) -> Option<u64> {
        self.profile.dedication.as_ref()?;
        self.profile.open_mb(self.wishes(&actions.get(name)?.spec))
    }

    /// Whether this node is in touch with most members, the dead and stopped ones included.
    pub(in crate::node) fn has_majority(&self) -> bool {
        let members = self.quotas.members();
        let side = members.live().filter(|member| !self.verdicts.out_of_touch.contains(member));
        2 * side.count() > members.peers().count() + 1
    }

    /// The first node in rendezvous order that is fit.
    pub(in crate::node) fn home_of(&self, hash: ActionHash) -> NodeId {
        let nodes = self.peers.serving().map(|(name, _)| name).chain([self.id]);
        let nodes = nodes.filter(|node| !self.verdicts.is_starved(node));
        nodes.max_by_key(|node| (hash.weight(node), *node)).unwrap_or(self.id).clone()
    }

    pub(in crate::node) fn is_idle_peer(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.room.pressure == Pressure::Idle)
    }

    pub(in crate::node) fn trades_offers(&self) -> bool {
        self.profile.takes_offers && !self.is_draining
    }

    /// Whether the containers of this node or of a peer often wait for a page.
    pub fn is_paging(&self, node: &NodeId) -> bool {
        let paging = if node == self.id { Some(self.paging) } else { self.peers.get(node).map(|it| it.room.paging) };
        paging.is_some_and(|paging| paging.level > 0)
    }
}

fn bundle_key(namespace: &str, name: &str) -> String {
    format!("{namespace}/{name}")
}

/// What this node lacks of each bundle, by namespace and hash.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct MissingBytes(BTreeMap<String, u64>);

impl MissingBytes {
    /// Beyond so many bundles, this node guesses for itself as for a peer.
    const MOST_BUNDLES: usize = 4096;

    pub(in crate::node) fn note(&mut self, namespace: &str, hash: &str, bytes: u64) {
        self.0.insert(bundle_key(namespace, hash), bytes);
        if self.0.len() > Self::MOST_BUNDLES {
            self.0.pop_first();
        }
    }
}
