//! Reads and writes the gossiped keys, which docs/internals/protocol.md lists. The core's `gossiped` module encodes most values.
//! Malformed ones are dropped and counted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use embermesh_core::output::IntentNotice;
use embermesh_core::{Epoch, Input, NodeId, gossiped};
use embermesh_gossip::{GossipError, GossipEvent, STATE_KEY, STATE_LEFT};
use parking_lot::Mutex;

use super::duplicate_id::is_confirmed_twin;
use super::membership::Membership;
use super::{About, predecessor};
use crate::context::Leaving;

const INTENT_SLOTS: u64 = 8;
const RESTART: &str = "restart";
const TWIN_CHECKS: u32 = 30;

/// Orders the writes to the gossip keys of intents and adverts.
#[derive(Debug, Default)]
pub(crate) struct GossipSlots {
    /// Intents gossiped so far, which gives the next one's place in the ring.
    intents: AtomicU64,
    /// Held from reading an advert slot or a page in the core until gossip has its content.
    adverts: Mutex<()>,
}

impl Membership {
    /// Gossips the node's static metadata.
    pub(crate) fn publish_about(&self, about: &About) {
        if let Ok(text) = serde_json::to_string(&predecessor::about(about)) {
            self.publish("n", &text);
        }
    }

    /// Tells that the process is about to end, and whether the next one takes its services over.
    pub(crate) fn publish_exit(&self, restarts: bool) {
        self.publish("e", if restarts { RESTART } else { "stop" });
    }

    /// Tells that the node will not come back.
    pub(crate) fn publish_gone(&self) {
        self.publish("g", "gone");
    }

    pub(crate) fn publish_profile(&self) {
        if let Ok(text) =
            self.context.driver().look(|core| serde_json::to_string(&predecessor::profile(core.profile())))
        {
            self.publish("p", &text);
        }
    }

    /// Gossips what an advert slot holds now. Outputs of two steps may arrive here in either order, so the content is read
    /// from the core and not from the output.
    pub(crate) fn publish_advert(&self, slot: usize) {
        let _in_order = self.slots().adverts.lock();
        if let Some((hash, advert)) = self.context.driver().look(|core| core.adverts().slots().get(slot).copied()) {
            self.publish(&format!("a/{slot}"), &format!("{hash},{advert}"));
        }
    }

    /// Like `publish_advert`, for a page of the node's list.
    pub(crate) fn publish_page(&self, page: usize) {
        let _in_order = self.slots().adverts.lock();
        self.publish(
            &format!("l/{page}"),
            &self.context.driver().look(|core| gossiped::page_text(core.adverts().page(page))),
        );
    }

    /// Like `publish_advert`, for a page of the node's prices.
    pub(crate) fn publish_prices(&self, page: usize) {
        let _in_order = self.slots().adverts.lock();
        self.publish(
            &format!("c/{page}"),
            &gossiped::prices_text(self.context.driver().look(|core| core.prices().page(page))),
        );
    }

    /// Gossips all advert slots and pages: containers are adopted and prices recalled before gossip runs.
    pub(crate) fn publish_adverts(&self) {
        for slot in 0..self.context.driver().look(|core| core.adverts().slots().len()) {
            self.publish_advert(slot);
        }
        for page in (0..gossiped::LIST_PAGES)
            .filter(|page| self.context.driver().look(|core| core.adverts().page(*page).count() > 0))
        {
            self.publish_page(page);
        }
        for page in (0..gossiped::LIST_PAGES)
            .filter(|page| self.context.driver().look(|core| !core.prices().page(*page).is_empty()))
        {
            self.publish_prices(page);
        }
    }

    /// Gossips the drain state, the room, the health and the failed starts. Gossip ignores unchanged values.
    pub(crate) fn publish_facts(&self) {
        self.publish(
            "f",
            &self.context.driver().look(|core| gossiped::facts_text(core.draining(), core.memory().room())),
        );
        if let Ok(text) = self.context.driver().look(|core| serde_json::to_string(&core.verdicts().health)) {
            self.publish("h", &text);
        }
        self.publish("x", &self.context.driver().look(|core| gossiped::page_text(core.failed_starts())));
    }

    pub(crate) fn publish_registry(&self, digest: u64) {
        self.publish("r", &format!("{digest:016x}"));
    }

    pub(crate) fn publish_trust(&self, digest: &str) {
        self.publish("t", digest);
    }

    pub(crate) fn publish_intent(&self, notice: &IntentNotice) {
        let place = self.slots().intents.fetch_add(1, Ordering::Relaxed) % INTENT_SLOTS;
        self.publish(&format!("i/{place}"), &notice.to_string());
    }

    fn publish(&self, key: &str, value: &str) {
        let Some(gossip) = self.gossip() else { return };
        match gossip.set(key, value) {
            // Gossip is closed during shutdown, when updates no longer matter.
            Ok(_) | Err(GossipError::Closed) => {}
            Err(error) => tracing::warn!(key, %error, "could not gossip a value"),
        }
    }

    /// An ejected peer counts as one that has left.
    pub(crate) fn on_ejected(&self, node: &str) {
        let peer = NodeId::new(node);
        if let Some(epoch) = self.peers().epoch(&peer) {
            tracing::warn!(peer = %peer, "a peer was ejected");
            self.on_left(peer, epoch, true);
        } else {
            self.context.step(Input::PeerLeft { peer, epoch: None, for_good: true });
        }
    }

    fn on_left(&self, peer: NodeId, epoch: Epoch, for_good: bool) {
        self.peers().change(&peer, epoch, |p| p.goes(true));
        self.context.step(Input::PeerLeft { peer, epoch: Some(epoch), for_good });
    }

    /// In a secured mesh a duplicate has to show its certificate: the gossip key alone must not stop a node.
    fn check_twin(self: &Arc<Self>, node_id: String, epoch: u64, at: SocketAddr) {
        if !self.peers().dialer().checks_certificates() {
            return self.on_twin(&node_id, epoch, at);
        }
        let membership = self.clone();
        self.context.lifecycle().until_stopped(async move {
            for check in 0..TWIN_CHECKS {
                if is_confirmed_twin(membership.context.config(), membership.peers().dialer(), at, epoch).await {
                    return membership.on_twin(&node_id, epoch, at);
                }
                if check == 0 {
                    tracing::warn!(%at, "gossip reports another agent with this node's id, which shows no certificate");
                }
                tokio::time::sleep(4 * membership.context.config().gossip.interval).await;
            }
        });
    }

    /// Another agent uses this node's id. The lower epoch stops serving.
    fn on_twin(&self, node_id: &str, epoch: u64, at: SocketAddr) {
        if epoch > self.context.epoch().0 {
            tracing::error!(node = node_id, %at, "a newer agent uses this node's id: this agent stops");
            self.context.lifecycle().request_shutdown(Leaving::Replaced { by_epoch: epoch, at });
        } else {
            tracing::warn!(node = node_id, %at, "an older agent still uses this node's id");
        }
    }

    /// `on_registry` gets the digests that peers report of their registries.
    pub(crate) fn on_gossip(self: &Arc<Self>, event: GossipEvent, on_registry: impl FnOnce(NodeId, Epoch, u64)) {
        match event {
            GossipEvent::PeerUp { node_id, epoch, advertise } => {
                let (peer, epoch) = (NodeId::new(&node_id), Epoch(epoch));
                self.peers().make_room(&peer);
                if self.peers().up(&peer, epoch, advertise) {
                    tracing::info!(peer = %peer, %advertise, "a peer is up");
                    self.context.step(Input::PeerUp { peer, epoch });
                }
            }
            GossipEvent::PeerDown { node_id, epoch } => {
                let (peer, epoch) = (NodeId::new(&node_id), Epoch(epoch));
                tracing::warn!(peer = %peer, "a peer is silent");
                self.peers().down(&peer, epoch);
                self.context.step(Input::PeerDown { peer, epoch });
            }
            GossipEvent::Entry { node_id, epoch, key, value } => {
                let (peer, epoch) = (NodeId::new(&node_id), Epoch(epoch));
                if self.on_entry(peer.clone(), epoch, &key, &value, on_registry).is_none() {
                    self.context.metrics().malformed_gossip.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(peer = %peer, key, value, "dropped a malformed gossip value");
                }
            }
            GossipEvent::Twin { node_id, epoch, advertise } => self.check_twin(node_id, epoch, advertise),
        }
    }

    /// Applies a peer's gossiped entry. Returns `None` if it is malformed.
    fn on_entry(
        &self,
        peer: NodeId,
        epoch: Epoch,
        key: &str,
        value: &str,
        on_registry: impl FnOnce(NodeId, Epoch, u64),
    ) -> Option<()> {
        if key != STATE_KEY && key != "g" && self.peers().is_refused(&peer) {
            return Some(());
        }
        if let Some(slot) = key.strip_prefix("a/") {
            let (hash, advert) = gossiped::advert(value)?;
            self.context.step(Input::AdvertReceived { peer, epoch, slot: slot.parse().ok()?, hash, advert });
        } else if let Some(page) = key.strip_prefix("l/") {
            self.context.step(Input::ListReceived {
                peer,
                epoch,
                page: page.parse().ok()?,
                hashes: gossiped::page(value)?,
            });
        } else if key.starts_with("c/") {
            self.context.step(Input::PricesReceived { peer, quotes: gossiped::prices(value)? });
        } else if key.starts_with("i/") {
            let notice = gossiped::intent(peer, epoch, value)?;
            self.context.step(Input::IntentReceived { notice });
        } else if key == "n" {
            let about: About = serde_json::from_str(value).ok()?;
            let problem = about.release.problem(&peer);
            self.peers().change(&peer, epoch, |p| p.about = about);
            if let Some(problem) = problem {
                self.refuse(peer, epoch, &problem);
            }
        } else if key == "p" {
            self.context.step(Input::PeerProfile { peer, epoch, profile: serde_json::from_str(value).ok()? });
        } else if key == "h" {
            self.context.step(Input::PeerHealth { peer, epoch, health: serde_json::from_str(value).ok()? });
        } else if key == "x" {
            self.context.step(Input::FailedStartsReceived { peer, epoch, hashes: gossiped::page(value)? });
        } else if key == "f" {
            let (draining, room) = gossiped::facts(value)?;
            self.peers().change(&peer, epoch, |p| p.draining = draining);
            self.context.step(Input::PeerFacts { peer, epoch, draining, room });
        } else if key == "t" {
            self.peers().change(&peer, epoch, |p| p.trust_digest = Some(value.to_owned()));
        } else if key == "r" {
            let digest = u64::from_str_radix(value, 16).ok()?;
            on_registry(peer, epoch, digest);
        } else if key == STATE_KEY && value == STATE_LEFT {
            self.on_left(peer, epoch, false);
        } else if key == "e" {
            self.context.step(Input::PeerGoes { peer, epoch, restarts: value == RESTART });
        } else if key == "g" {
            self.on_left(peer, epoch, true);
        }
        // Ignore unknown keys, which a newer version may send.
        Some(())
    }
}
