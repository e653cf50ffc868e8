//! An action's containers in the whole mesh: which peers have some, and whether there may be more.

use std::sync::Arc;

use crate::config::Config;
use crate::container::{Container, Lifecycle};
use crate::ids::{ActionHash, ActionSpec, NodeId};
use crate::node::Action;
use crate::node::action::Actions;
use crate::node::calls::causes::hopeless;
use crate::node::membership::absences::Absences;
use crate::node::views::{Costs, Hosts};
use crate::output::{Advert, LocalData};
use crate::parts::peer_view::{Peer, PeerView};
use crate::parts::pool::ContainerPool;
use crate::pressure::Processors;
use crate::quota::Quotas;
use crate::time::Time;

#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it only borrows the node's parts")]
pub struct Copies<'n> {
    pub(in crate::node) now: Time,
    pub(in crate::node) cfg: &'n Config,
    pub(in crate::node) actions: &'n Actions,
    pub(in crate::node) pool: &'n ContainerPool,
    pub(in crate::node) peers: &'n PeerView,
    pub(in crate::node) quotas: &'n Quotas,
    pub(in crate::node) costs: Costs<'n>,
    pub(in crate::node) hosts: Hosts<'n>,
    pub(in crate::node) processors: &'n Processors,
    pub(in crate::node) absences: &'n Absences,
}

impl<'n> Copies<'n> {
    /// The peers that are believed to have containers of the action.
    pub(in crate::node) fn owners(self, action: &'n Action) -> impl Iterator<Item = (&'n NodeId, Advert)> {
        let lead = action.lead.as_ref().filter(|l| self.peers.get(&l.owner).is_some_and(|p| p.epoch == l.epoch));
        let others =
            self.peers.owners(action.hash).filter(move |(peer, _)| lead.is_none_or(|lead| lead.owner != **peer));
        let all = others.chain(lead.map(|lead| (&lead.owner, lead.advert)));
        all.filter(move |(name, _)| {
            self.peers.get(name).is_some_and(|peer| self.lends(peer, action) && self.hosts.may_host(peer, action))
                && !self.hosts.shuns_containers(name, &action.spec)
        })
    }

    /// A draining peer still lends the containers that wait for their successors, and its services as it gets ready for a restart.
    pub(in crate::node) fn lends(&self, peer: &Peer, action: &Action) -> bool {
        peer.live && (!peer.draining || self.costs.gets_successors(action) || self.awaits_container(action))
    }

    pub(in crate::node) fn runs_at_peers(&self, action: &Action) -> bool {
        self.owners(action).any(|(_, advert)| advert.warm > 0 || advert.starting > 0)
    }

    /// Whether a peer has a container that could work the waiting calls off in less time than a start takes.
    pub(in crate::node) fn peer_will_do(&self, action: &Action) -> bool {
        let calls = self.actions.calls_waiting(&action.spec.action) as u64;
        calls > 0
            && (calls + 1) * self.costs.run_us(action) < self.costs.start_us(action)
            && self.owners(action).next().is_some()
    }

    /// For each peer, the starts asked of it that are on their way, or too recent for gossip to show.
    pub(in crate::node) fn starts_asked(self, action: &'n Action) -> impl Iterator<Item = (&'n NodeId, u32)> {
        action.asked_ahead.iter().map(move |(peer, asked)| {
            let is_recent = self.now.since(asked.at) < self.cfg.news_within_us();
            let shown = self.peers.advert(peer, action.hash).map_or(0, |advert| advert.starting);
            (peer, if is_recent { asked.starts } else { asked.starts.min(shown) })
        })
    }

    pub(in crate::node) fn has_idle_copy(&self, action: &Action) -> bool {
        self.owners(action).any(|(peer, advert)| advert.has_copy() && self.hosts.is_idle_peer(peer))
    }

    /// Whether a peer that restarts has a container of the service.
    pub(in crate::node) fn awaits_container(&self, action: &Action) -> bool {
        action.spec.is_service() && self.absences.keeps_container(action.hash, self.now)
    }

    /// Whether an absent peer could run the service.
    pub(in crate::node) fn awaits_host(&self, action: &Action) -> bool {
        action.spec.is_service() && self.absences.profiles(self.now).any(|it| it.fits(self.hosts.wishes(&action.spec)))
    }

    /// Whether a container of the service has local data, here or at a peer.
    pub(in crate::node) fn has_local_data(&self, action: &Action) -> bool {
        action.may_be_split()
            && (action.staying(self.pool).any(|(_, container)| container.has_local_data)
                || self.peers.owners(action.hash).any(|(_, advert)| advert.local_data != LocalData::None))
    }

    /// Whether the action has all its `instances`, as far as gossip shows. That spares the home a question.
    /// A container with local data is all that a service may have.
    pub(in crate::node) fn has_all_instances(&self, action: &Action) -> bool {
        action.switch.is_some()
            || self.has_local_data(action)
            || action.spec.constraints.instances.is_some_and(|most| {
                let at_peers =
                    self.owners(action).flat_map(|(_, advert)| [advert.warm, advert.paused, advert.starting]);
                action.staying(self.pool).count() as u64 + at_peers.map(u64::from).sum::<u64>() >= most
            })
    }

    /// Whether peers have to share this node's containers of the action, because a limit or a bottleneck allows no more.
    pub(in crate::node) fn is_capped(&self, action: &Action) -> bool {
        (self.has_all_instances(action)
            || self.quotas.obstacle(&action.spec.action).is_some()
            || self.lowest_cap(action).is_some())
            && action.staying(self.pool).next().is_some()
    }

    pub(in crate::node) fn lowest_cap(&self, action: &Action) -> Option<u32> {
        self.owners(action).map(|(_, advert)| advert.cap).chain([action.cap(self.costs)]).filter(|cap| *cap > 0).min()
    }

    /// Under a cap only the home adds containers, since it alone can count them in time. But its answer starts none at a peer
    /// if that needs a permit.
    pub(in crate::node) fn leaves_starts_to_home(&self, action: &Action) -> bool {
        let Some(cap) = self.lowest_cap(action) else { return false };
        let own = action.staying(self.pool).count() as u32 + action.claims.count();
        !self.quotas.is_limited(&action.spec)
            || self.owners(action).map(|(_, advert)| advert.containers()).fold(own, u32::saturating_add) >= cap
    }

    /// Whether a resume would add no throughput. An earlier overload may have left many paused containers.
    pub(in crate::node) fn has_all_that_help(&self, action: &Action) -> bool {
        let is_awake = |c: &Container| c.takes_work() || c.state() == Lifecycle::Resuming;
        let own = action.current(self.pool).filter(|(_, container)| is_awake(container)).count() as u32;
        let all = || self.owners(action).map(|(_, advert)| advert.warm).fold(own, u32::saturating_add);
        (own > 0 && self.lacks_processors(action)) || self.lowest_cap(action).is_some_and(|cap| all() >= cap)
    }

    /// Whether another container of the action would only share the processors that the present ones have here.
    pub(in crate::node) fn lacks_processors(&self, action: &Action) -> bool {
        let is_full = self.processors.holds_back(action.processor_percent(self.pool));
        // One start can use up less than a whole processor.
        let is_small = self.processors.is_less_than_one();
        (is_full && action.makes_progress(self.costs))
            || (is_small && action.staying(self.pool).any(|(_, own)| own.is_starting()))
    }

    /// Such runs often use a period's quota up, and wait for the next, long before the host counts as saturated.
    pub(in crate::node) fn strains_quota(&self, action: &Action) -> bool {
        action.takes_turns(self.costs, self.processors)
            && action.processor_percent(self.pool) > self.processors.available_percent / 2
    }

    /// Those of the live peers, and this node's own.
    pub(in crate::node) fn adverts_of(self, hash: ActionHash) -> impl Iterator<Item = Advert> {
        let own = self.actions.with_hash(hash).map(|action| action.advert(self.costs));
        self.peers.owners(hash).filter(move |(peer, _)| self.peers.is_live(peer)).map(|(_, advert)| advert).chain(own)
    }

    pub(in crate::node) fn has_copy(&self, hash: ActionHash) -> bool {
        self.adverts_of(hash).any(|advert| advert.has_copy())
    }

    /// Whether a call of the action would be refused at once.
    pub fn is_hopeless(&self, spec: &Arc<ActionSpec>) -> bool {
        hopeless(&Action::new(spec.clone(), spec.action_hash()), *self).is_some()
    }

    pub(in crate::node) fn is_starting_at_peer(&self, action: &Action) -> bool {
        self.owners(action).any(|(_, advert)| advert.starting > 0)
    }
}
