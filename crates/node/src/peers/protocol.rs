//! Which releases work in one mesh. Each node gossips the number of its protocol, and works beside the numbers next to its own.
//!
//! A peer that is further away is *refused*: it counts as dead, and its calls are turned away. Nothing is emulated for the
//! predecessor. A change that it would get wrong is a `Feature`, which waits until all members know it.

use std::net::IpAddr;

use embermesh_core::{Epoch, Input, NodeId};
use embermesh_types::mesh_api::Problem;
use serde::{Deserialize, Serialize};

use super::membership::Membership;
use super::net::Caller;
use super::roster::Roster;
use super::{Peers, ailments, predecessor};

/// Rises by one with each release.
pub const PROTOCOL: u32 = 7;

/// The release of a node, as gossip and `GET /` tell it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Release {
    pub version: String,
    protocol: Option<u32>,
}

/// Why a release can't work with this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch {
    /// It needs the release `install` first.
    TooOld {
        install: &'static str,
    },
    TooNew,
}

/// A change that a member with an earlier protocol would get wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    /// Such a member can't copy its container's files into the volume.
    AddedVolume,
    /// It ignores the annotation, so a database would not find the files that are named after its host.
    HostName,
    /// It would answer no renewal, and would start a single service beside that of a silent node.
    Tenures,
    /// It stops without waiting for the primaries whose 202s it holds, which would then lack its vote.
    DefaultCopies,
    /// It can't run one, and would send the visitors of a further port to the main one.
    Stacks,
}

impl Release {
    pub(crate) fn own() -> Self {
        Self { version: embermesh_types::RELEASE.to_owned(), protocol: Some(PROTOCOL) }
    }

    pub fn mismatch(&self) -> Option<Mismatch> {
        match self.protocol() {
            protocol if protocol.abs_diff(PROTOCOL) <= 1 => None,
            ..PROTOCOL => Some(Mismatch::TooOld { install: predecessor::RELEASE }),
            _ => Some(Mismatch::TooNew),
        }
    }

    fn protocol(&self) -> u32 {
        self.protocol.unwrap_or_else(|| predecessor::protocol_of(&self.version))
    }

    /// Why a peer of this release is refused.
    pub(super) fn problem(&self, peer: &NodeId) -> Option<Problem> {
        let own = embermesh_types::RELEASE;
        let mend = match self.mismatch()? {
            Mismatch::TooOld { install } => format!("install release {install} on {peer} first"),
            Mismatch::TooNew => format!("install the release after {own} on this node"),
        };
        Some(Problem {
            found: format!("{peer} is refused, since its version {} can't work beside {own}", self.version),
            mend: format!("{mend}: see docs/guides/upgrade.md"),
        })
    }
}

impl Feature {
    fn check_known(self, protocols: &Roster) -> Result<(), String> {
        let behind = protocols.iter().filter(|(_, protocol)| **protocol < self.protocol());
        let behind = Vec::from_iter(behind.map(|(member, _)| member.clone()));
        if behind.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{} needs a newer release on {}: upgrade first, or `embermesh forget` a node that will not return",
            self.name(),
            ailments::names(&behind)
        ))
    }

    fn protocol(self) -> u32 {
        match self {
            Self::AddedVolume | Self::HostName | Self::Tenures | Self::DefaultCopies | Self::Stacks => 7,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::AddedVolume => {
                "a volume for a service that has none yet, also for an image's VOLUME unless it is --disposable,"
            }
            Self::HostName => "the annotation `host-name`",
            Self::Tenures => "a failover",
            Self::DefaultCopies => "a second copy of 202s by default",
            Self::Stacks => "a stack, or a service with several ports,",
        }
    }
}

impl Peers {
    /// The protocols that gossip has shown, also of peers that are down now. For other members, those of `saved` count.
    fn protocols(&self, mut saved: Roster) -> Roster {
        let table = self.lock();
        let heard = table.iter().filter(|(_, peer)| !peer.about.instance.is_empty());
        saved.extend(heard.map(|(id, peer)| (id.clone(), peer.about.release.protocol())));
        saved
    }

    /// Whether the caller is a refused peer. In an open mesh only its address tells, so all nodes there must be refused ones.
    pub(crate) fn is_refused_caller(&self, caller: &Caller, own: IpAddr) -> bool {
        let table = self.lock();
        match caller {
            Caller::Member(member) => table.get(&NodeId::new(&member.identity.node)).is_some_and(|it| it.is_refused),
            Caller::Plaintext(host) => {
                let there = || table.values().filter(|peer| peer.mesh.ip() == *host);
                *host != own && there().any(|peer| peer.is_refused) && !there().any(|peer| peer.is_heard)
            }
        }
    }

    pub(super) fn is_refused(&self, id: &NodeId) -> bool {
        self.lock().get(id).is_some_and(|peer| peer.is_refused)
    }
}

impl Membership {
    /// Refuses a change that some member can't know yet. One that is down counts with the release that it had last.
    pub(crate) fn check_all_know(&self, feature: Feature) -> Result<(), String> {
        feature.check_known(&self.protocols())
    }

    /// Of the peers that gossip has shown, and of the members that have been down since this node's start.
    pub(super) fn protocols(&self) -> Roster {
        let recalled = |member: &NodeId| Some((member.clone(), *self.recalled.get(member)?));
        let saved = self.context.driver().look(|core| core.quotas().members().peers().filter_map(recalled).collect());
        self.peers().protocols(saved)
    }

    /// The refusal ends when gossip loses the peer, or shows its next epoch.
    pub(super) fn refuse(&self, peer: NodeId, epoch: Epoch, problem: &Problem) {
        tracing::error!(peer = %peer, "{problem}");
        self.peers().change(&peer, epoch, |peer| {
            peer.goes(false);
            peer.is_refused = true;
        });
        self.context.step(Input::PeerDown { peer, epoch });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::SocketAddr;
    use std::sync::Arc;

    use super::*;
    use crate::peers::net::HostNet;
    use crate::peers::{About, Peer};

    fn release(protocol: u32) -> Release {
        Release { version: "x".to_owned(), protocol: Some(protocol) }
    }

    fn host(number: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, number])
    }

    fn add(peers: &Peers, id: &str, ip: IpAddr, change: impl FnOnce(&mut Peer)) {
        peers.up(&NodeId::new(id), Epoch(1), SocketAddr::new(ip, 1));
        peers.change(&NodeId::new(id), Epoch(1), change);
    }

    fn check_host_name(peers: &Peers, saved: &[(&str, u32)]) -> Result<(), String> {
        let saved = saved.iter().map(|(name, protocol)| (NodeId::new(name), *protocol));
        Feature::HostName.check_known(&peers.protocols(saved.collect()))
    }

    #[test]
    fn only_neighbouring_protocols_work_together() {
        let mismatches =
            [PROTOCOL - 2, PROTOCOL - 1, PROTOCOL, PROTOCOL + 1, PROTOCOL + 2].map(|it| release(it).mismatch());
        let too_old = Mismatch::TooOld { install: predecessor::RELEASE };
        assert_eq!(mismatches, [Some(too_old), None, None, None, Some(Mismatch::TooNew)]);
    }

    #[tokio::test]
    async fn a_feature_waits_for_each_member_that_is_known_to_lack_it_until_that_is_forgotten() {
        let peers = Peers::new(Arc::new(HostNet), "c");
        let about = |release| About { instance: "i".to_owned(), release, ..About::default() };
        add(&peers, "current", host(2), |peer| peer.about = about(Release::own()));
        add(&peers, "unheard", host(3), |_| {});
        assert_eq!(check_host_name(&peers, &[]), Ok(()));

        add(&peers, "behind", host(4), |peer| peer.about = about(release(Feature::HostName.protocol() - 1)));
        peers.down(&NodeId::new("behind"), Epoch(1));
        let refusal = check_host_name(&peers, &[]).unwrap_err();
        assert!(refusal.contains("`host-name` needs a newer release on behind:"), "{refusal}");
        assert!(peers.forget(&NodeId::new("behind")));
        assert_eq!(check_host_name(&peers, &[]), Ok(()));
    }

    #[tokio::test]
    async fn a_member_that_is_down_since_the_start_counts_with_its_saved_protocol_until_it_is_heard() {
        let peers = Peers::new(Arc::new(HostNet), "c");
        let saved = [("current", PROTOCOL), ("behind", Feature::HostName.protocol() - 1), ("unknown", 0)];
        let refusal = check_host_name(&peers, &saved).unwrap_err();
        assert!(refusal.contains("needs a newer release on behind, unknown:"), "{refusal}");

        let about = About { instance: "i".to_owned(), release: Release::own(), ..About::default() };
        add(&peers, "behind", host(2), |peer| peer.about = about.clone());
        add(&peers, "unknown", host(3), |peer| peer.about = about.clone());
        assert_eq!(check_host_name(&peers, &saved), Ok(()));
    }

    #[tokio::test]
    async fn a_plaintext_call_is_refused_only_from_a_host_that_has_no_other_than_refused_nodes() {
        let peers = Peers::new(Arc::new(HostNet), "c");
        for (id, ip) in [("beside this node", host(1)), ("alone", host(2)), ("beside a peer", host(3))] {
            add(&peers, id, ip, |peer| {
                peer.goes(false);
                peer.is_refused = true;
            });
        }
        add(&peers, "peer", host(3), |_| {});
        let is_refused = |number| peers.is_refused_caller(&Caller::Plaintext(host(number)), host(1));
        assert_eq!([1, 2, 3, 4].map(is_refused), [false, true, false, false]);
        peers.up(&NodeId::new("alone"), Epoch(2), SocketAddr::new(host(2), 1));
        assert!(!is_refused(2), "its next epoch may have another release");
    }
}
