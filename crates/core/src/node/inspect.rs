//! The parts of a node that a driver may read, and what a model checker may make it forget. `views` answers the other questions.

use crate::config::Config;
use crate::container::Container;
use crate::estimates::Estimates;
use crate::fitness::Verdicts;
use crate::ids::{ActivationId, ContainerId, Epoch, NodeId};
use crate::node::{Node, Pager};
use crate::parts::own_adverts::OwnAdverts;
use crate::parts::peer_view::PeerView;
use crate::placement::Profile;
use crate::price::Prices;
use crate::quota::Quotas;
use crate::time::{Micros, Time};

#[derive(Debug, Clone)]
pub struct ContainerView<'a> {
    pub id: ContainerId,
    pub container: &'a Container,
    pub idle_us: Micros,
}

impl Node {
    pub fn id(&self) -> &NodeId {
        &self.id
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// When it made its last step.
    pub fn now(&self) -> Time {
        self.now
    }

    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    pub fn estimates(&self) -> &Estimates {
        &self.env.estimates
    }

    pub fn cfg(&self) -> &Config {
        &self.env.cfg
    }

    pub fn profile(&self) -> &Profile {
        &self.env.profile
    }

    pub fn prices(&self) -> &Prices {
        &self.env.prices
    }

    pub fn verdicts(&self) -> &Verdicts {
        self.fitness.verdicts()
    }

    pub fn peers(&self) -> &PeerView {
        &self.peers
    }

    pub fn adverts(&self) -> &OwnAdverts {
        &self.own_adverts
    }

    pub fn pager(&self) -> &Pager {
        &self.env.pager
    }

    pub fn containers(&self) -> impl Iterator<Item = ContainerView<'_>> {
        self.pool.iter().map(|(number, container)| ContainerView {
            id: self.container_id(number),
            container,
            idle_us: if container.unused() { self.now.since(container.idle_since) } else { 0 },
        })
    }

    pub fn draining(&self) -> bool {
        self.drain.is_active()
    }

    /// Whether the activation waits or runs.
    pub fn knows_activation(&self, id: ActivationId) -> bool {
        self.backlog.get(id).is_some()
    }

    pub fn owns(&self, container: &ContainerId) -> bool {
        container.owner == self.id && container.epoch == self.epoch && self.pool.get(container.number).is_some()
    }

    /// Forgets what that peer was answered and when it asked, not that it did: for a model that knows that nothing of
    /// it is under way and that it will never ask again. So does the peer itself forget how often it asked.
    pub fn forget_asker(&mut self, peer: &NodeId) {
        self.answers.forget(peer);
        self.actions.forget_asker(peer);
        if *peer == self.id {
            self.requests.forget_numbers();
        }
    }

    /// Forgets the intents that it heard of: for a model that knows that it will have nothing to say to any.
    pub fn forget_heard(&mut self) {
        self.heard.clear();
    }
}
