//! A node that leaves takes no volume's last copy along, and its second only if no other node could have that.

use std::sync::Arc;

use embermesh_core::NodeId;
use embermesh_core::volume::Role;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::StoredVolume;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::evacuation::Evacuation;
use super::{Error, LONGEST_JOB, VolumeKey, Volumes, service_id};

const COPIES_AT_ONCE: usize = 2;
const MOST_PEERS_TRIED: usize = 3;

impl Volumes {
    /// The services whose volumes have a copy here.
    pub(crate) fn copies_here(&self) -> Vec<String> {
        let all = self.index().all();
        all.iter().filter(|it| is_whole_copy(&it.volume)).map(|it| service_id(&it.volume).to_string()).collect()
    }

    /// The services with a folder here whose files could be on only one of the other nodes.
    pub(crate) fn irreplaceable(&self) -> Vec<String> {
        let mut all = self.index().all();
        all.retain(|it| self.is_primary(&it.volume) || is_whole_copy(&it.volume));
        // The volume of a deleted service gets no new copy.
        all.retain(|it| self.copiers_of(&it.volume).map_or(is_whole_copy(&it.volume), |peers| peers.len() < 2));
        all.iter().map(|it| service_id(&it.volume).to_string()).collect()
    }

    /// Fails if a copy here is of a volume whose node is away.
    pub(crate) async fn check_has_no_last_copy(&self) -> Result<(), String> {
        let copies = self.whole_copies().await?;
        let is_last = |volume: &&StoredVolume| !self.membership.peers().is_live(&self.primary_of(volume));
        copies.iter().find(is_last).map_or(Ok(()), |volume| {
            Err(format!(
                "it has the copy of {}, whose node {} is away: bring that back, or run `embermesh volume recover` first",
                service_id(volume),
                self.primary_of(volume)
            ))
        })
    }

    /// Has the primaries make their copies elsewhere. While the evacuation lives, this node takes no further copy.
    pub(crate) async fn hand_copies_on(self: &Arc<Self>, evacuation: &Evacuation) -> Result<(), String> {
        *self.leaving.lock() = Arc::downgrade(evacuation);
        self.check_has_no_last_copy().await?;
        let all = Vec::from_iter(self.whole_copies().await?.into_iter().map(|it| self.clone().hand_copy_on(it)));
        stream::iter(all).buffer_unordered(COPIES_AT_ONCE).try_collect().await
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.lock().strong_count() > 0
    }

    /// The primary's side.
    pub(super) async fn relieve(self: &Arc<Self>, key: &VolumeKey, leaver: NodeId) -> Result<(), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        self.check_primary(&volume)?;
        if !self.on_disk(&volume, |volume| Ok(volume.has_folders())).await? {
            return Err(Error::Other("it has lost the files: run `embermesh volume recover`".to_owned()));
        }
        let holder = volume.title.copy.as_ref().map(|copy| &copy.node);
        if holder.is_some_and(|holder| *holder != leaver && self.membership.peers().is_live(holder)) {
            return Ok(());
        }
        let mut outcome = Ok(());
        let mut peers = self.copiers_of(&volume).unwrap_or_default();
        peers.retain(|peer| *peer != leaver);
        for peer in peers.iter().take(MOST_PEERS_TRIED) {
            match Box::pin(self.copy(&volume, peer, false)).await {
                Ok(_) => return Ok(()),
                // It leaves too.
                Err(Error::PeerDrains(_)) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    async fn hand_copy_on(self: Arc<Self>, volume: StoredVolume) -> Result<(), String> {
        let link = self.link(&self.primary_of(&volume), VolumeKey::of(&volume));
        let handed = link.call(Step::Relieve(self.context.id().to_string()), LONGEST_JOB).await.map(drop);
        handed.map_err(|error| format!("no other node has got its copy of {}: {error}", service_id(&volume)))
    }

    async fn whole_copies(&self) -> Result<Vec<StoredVolume>, String> {
        let all = self.all().await.map_err(|error| format!("its volumes can't be read: {error}"))?;
        Ok(all.into_iter().flatten().filter(is_whole_copy).collect())
    }

    fn primary_of(&self, volume: &StoredVolume) -> NodeId {
        self.published_term(volume).into_iter().fold(volume.title.term.clone(), Ord::max).node
    }
}

fn is_whole_copy(volume: &StoredVolume) -> bool {
    volume.title.role == Role::Copy && !volume.title.awaits_copy()
}
