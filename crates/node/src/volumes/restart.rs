//! While a node was away, a copy may have been recovered, or its disk restored from an old snapshot. So it asks before any start or thaw.
//!
//! With three members or more, a majority tells of each takeover, and where each service is. A smaller mesh has to hear from the holder of the copy itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::tenure::Tenure;
use embermesh_core::volume::{Role, Title};
use embermesh_host::data_dir::remove_durably;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::StoredVolume;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::link::CALL_TIMEOUT;
use super::mounter::{Folder, LIST_TIMEOUT};
use super::{Error, VolumeKey, Volumes};
use crate::peers::protocol::Feature;

/// A silent peer must not keep the service down.
const PATIENCE: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The copy may have gone to the next peer in line.
const MOST_ASKED: usize = 4;
const CHECKS_AT_ONCE: usize = 64;
const LONGEST_RESTART_MS: u64 = 60_000;

pub(crate) struct Unchecked {
    /// Each with its turn among the containers.
    primaries: Vec<(StoredVolume, OwnedMutexGuard<()>)>,
    /// The last agent has restarted in good order.
    has_just_served: bool,
}

impl Volumes {
    /// Comes before the first request, the first call of a peer, and the first renewal of the tenure.
    pub(crate) async fn hold_back_primaries(&self) -> Unchecked {
        self.mounter.refresh_volumes().await;
        let mut primaries = Vec::new();
        for volume in self.all().await.into_iter().flatten().flatten() {
            self.on_disk(&volume, StoredVolume::remove_spools).await.ok();
            if self.is_primary(&volume) {
                let turn = self.mounter.turn_at(&volume.id, PATIENCE).await;
                primaries.extend(turn.map(|turn| (volume, turn)));
            }
        }
        let has_volumes = !self.index().all().is_empty();
        let has_just_served = has_volumes && self.take_restart_marker().await;
        if has_volumes && !has_just_served {
            self.tenures.change(|tenure, _| tenure.doubt_disk());
        }
        self.are_checked.store(has_just_served, Ordering::Relaxed);
        Unchecked { primaries, has_just_served }
    }

    pub(crate) async fn check_primaries(self: Arc<Self>, Unchecked { primaries, has_just_served }: Unchecked) {
        let volumes = &self;
        let heard_by = Instant::now() + 2 * PATIENCE;
        let check = |(volume, turn): (StoredVolume, OwnedMutexGuard<()>)| async move {
            volumes.actions.look_up_at_peers(&volume.marker.namespace, &volume.marker.service).await;
            if let Some(copy) = &volume.title.copy {
                while !volumes.membership.peers().is_live(&copy.node) && Instant::now() < heard_by {
                    sleep(LOOK_EVERY).await;
                }
            }
            let peers = volumes.copiers_of(&volume).unwrap_or_default();
            let checks = Vec::from_iter(peers.iter().take(MOST_ASKED).map(|peer| volumes.check_against(&volume, peer)));
            timeout(PATIENCE, join_all(checks)).await.ok();
            drop(turn);
        };
        let holders =
            BTreeSet::from_iter(primaries.iter().filter_map(|it| Some(it.0.title.copy.as_ref()?.node.clone())));
        let stamp = self.tenures.next_stamp();
        // Like tenures, this wait begins once all members are upgraded, so an upgrade stops no service.
        let awaits_holders = !has_just_served && self.membership.check_all_know(Feature::Tenures).is_ok();
        self.tenures.change(|tenure, _| {
            if !tenure.is_needed() && awaits_holders {
                holders.iter().for_each(|holder| tenure.contest(holder, stamp));
            }
        });
        stream::iter(primaries).for_each_concurrent(CHECKS_AT_ONCE, check).await;
        self.are_checked.store(true, Ordering::Relaxed);
    }

    /// Ends the doubt with which a tenure begins after a gap. The volumes that have moved on are lost by then.
    pub(crate) async fn confirm_places(self: Arc<Self>) {
        let mut turns = self.tenures.turns();
        let (mut asked_term, mut unconfirmed) = (0, Vec::new());
        while turns.changed().await.is_ok() {
            let Some(term) = self.tenures.look(Tenure::doubted_term) else { continue };
            if asked_term != term {
                (asked_term, unconfirmed) = (term, self.index().all());
                unconfirmed.retain(|folder| folder.volume.title.is_primary_at(self.context.id()));
            }
            let asked = Vec::from_iter(unconfirmed.drain(..).map(|folder| self.confirm_place(folder)));
            let answers: Vec<_> = stream::iter(asked).buffer_unordered(CHECKS_AT_ONCE).collect().await;
            unconfirmed.extend(answers.into_iter().flatten());
            if unconfirmed.is_empty() {
                self.tenures.change(|tenure, _| tenure.end_doubt(term));
            }
        }
    }

    /// Returns the folder if too few peers have answered.
    async fn confirm_place(self: &Arc<Self>, folder: Arc<Folder>) -> Option<Arc<Folder>> {
        let volume = &folder.volume;
        let answers = self.actions.look_up_at_peers(&volume.marker.namespace, &volume.marker.service).await;
        if !self.tenures.look(|tenure| tenure.has_heard_enough(&answers)) {
            return Some(folder);
        }
        if !self.is_primary(volume) {
            self.mounter.seals.gate_of(volume).lose();
        } else if let Some(copy) = volume.title.copy.as_ref().filter(|it| self.membership.peers().is_live(&it.node)) {
            timeout(PATIENCE, self.check_against(volume, &copy.node)).await.ok();
        }
        None
    }

    /// Returns whether it is recent.
    async fn take_restart_marker(&self) -> bool {
        let marker = self.restart_marker();
        let take = move || {
            let restarted_ms = fs::read_to_string(&marker).ok().and_then(|text| text.parse::<u64>().ok());
            remove_durably(&marker).ok().and(restarted_ms)
        };
        let restarted_ms = timeout(LIST_TIMEOUT, self.context.lifecycle().blocking().run(take))
            .await
            .ok()
            .and_then(Result::ok)
            .flatten();
        restarted_ms.is_some_and(|ms| self.context.wall_ms().abs_diff(ms) < LONGEST_RESTART_MS)
    }

    /// Spares the next agent, which follows at once, the wait for a holder that is down.
    pub(crate) async fn note_restart(&self) {
        let is_in_doubt = |it: &Tenure| it.contests().next().is_some() || it.valid_until().is_none();
        let is_certain = self.are_checked.load(Ordering::Relaxed) && !self.tenures.look(is_in_doubt);
        if is_certain && !self.index().all().is_empty() {
            let (marker, now_ms) = (self.restart_marker(), self.context.wall_ms());
            self.context.lifecycle().blocking().run(move || fs::write(marker, now_ms.to_string())).await.ok();
        }
    }

    fn restart_marker(&self) -> PathBuf {
        self.context.identity().data_dir().join("restarting")
    }

    /// Gives up this node's title if the peer has newer files. Also fails if another check has just done that.
    pub(super) async fn check_against(self: &Arc<Self>, volume: &StoredVolume, peer: &NodeId) -> Result<(), Error> {
        let key = VolumeKey::of(volume);
        let Some(theirs) = self.title_at(peer, &key).await? else { return Ok(()) };
        let outdated = Error::Other(format!("node {peer} has newer files: see `embermesh volume recover`"));
        let seals = self.mounter.seals.clone();
        self.edit(&key, move |volume, _| {
            if volume.title.is_outdated_by(&theirs) {
                seals.get(&volume.id).inspect(|gate| gate.lose());
                volume.set_title(volume.title.superseded())?;
            }
            if volume.title.role == Role::Primary { Ok(()) } else { Err(outdated) }
        })
        .await
    }

    /// `None` if the node has no folder of the volume.
    pub(super) async fn title_at(self: &Arc<Self>, node: &NodeId, key: &VolumeKey) -> Result<Option<Title>, Error> {
        match self.link(node, key.clone()).call(Step::Inspect(true), CALL_TIMEOUT).await {
            Err(Error::Refused { .. }) => Ok(None),
            reply => Ok(serde_json::from_slice(&reply?.data).ok()),
        }
    }
}
