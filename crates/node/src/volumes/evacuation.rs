//! Moves all volumes away before a drain or a leave. The node serves as usual meanwhile.

use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use embermesh_core::NodeId;
use embermesh_core::volume::Role;
use embermesh_host::detached::Detached;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::StoredVolume;
use futures::{StreamExt as _, stream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::moving::{Arrival, undelivered};
use super::{Error, LONGEST_JOB, VolumeKey, Volumes, service_id};

/// More would share the link while their services are stopped.
const MOVES_AT_ONCE: usize = 2;
const MOST_HEIRS: usize = 3;

/// While one lives, this node takes no volume. `undrain` cancels it.
pub(crate) type Evacuation = Arc<CancellationToken>;

#[derive(Default)]
pub(super) struct Evacuations {
    /// Drains and leaves that overlap share it.
    current: Weak<CancellationToken>,
    kept: Option<Evacuation>,
}

/// What has become of a volume.
pub(crate) struct Evacuee {
    name: String,
    pub(crate) fate: Fate,
}

pub(crate) enum Fate {
    Moved(NodeId),
    /// No peer could run its service, or it has none.
    Stays(String),
    Failed(Error),
}

impl Volumes {
    pub(crate) fn begin_evacuation(&self) -> Evacuation {
        let mut evacuations = self.evacuations.lock();
        let evacuation = evacuations.current.upgrade().unwrap_or_default();
        evacuations.current = Arc::downgrade(&evacuation);
        evacuation
    }

    /// Its drain or leave goes on.
    pub(crate) fn keep_evacuation(&self, evacuation: Evacuation) {
        self.evacuations.lock().kept = Some(evacuation);
    }

    pub(crate) async fn evacuate(
        self: &Arc<Self>,
        evacuation: &Evacuation,
        deadline: Option<Duration>,
    ) -> Vec<Evacuee> {
        let undone = evacuation.child_token();
        let mut moves = Vec::new();
        for volume in self.own_volumes().await {
            let (volumes, undone) = (self.clone(), undone.clone());
            moves.push(async move {
                let name = volume.as_ref().map_or("a volume".to_owned(), name_of);
                let fate = async { volumes.evacuate_one(VolumeKey::of(&volume?), undone).await };
                Evacuee { name, fate: fate.await.unwrap_or_else(Fate::Failed) }
            });
        }
        let mut all = stream::iter(moves).buffer_unordered(MOVES_AT_ONCE).collect();
        if let Ok(all) = timeout(deadline.unwrap_or(Duration::MAX), &mut all).await {
            return all;
        }
        undone.cancel();
        all.await
    }

    pub(crate) fn end_evacuation(&self) {
        if let Some(undone) = std::mem::take(&mut *self.evacuations.lock()).current.upgrade() {
            undone.cancel();
        }
    }

    pub(crate) fn is_evacuated(&self) -> bool {
        self.evacuations.lock().current.strong_count() > 0
    }

    /// A volume that no evacuation would move.
    pub(crate) async fn immovable(&self) -> Option<Evacuee> {
        let staying = |volume| Some(Evacuee { name: name_of(&volume), fate: Fate::Stays(self.why_it_stays(&volume)?) });
        self.own_volumes().await.into_iter().flatten().find_map(staying)
    }

    pub(super) fn would_give_away(&self, key: &VolumeKey) -> bool {
        self.is_evacuated() && !self.tended(&key.id, |it| it.is_returning)
    }

    /// This node's drain may have begun after it had answered the last copy.
    pub(super) fn pass_on_if_draining(self: &Arc<Self>, key: &VolumeKey) {
        let undone = self.evacuations.lock().current.upgrade();
        if let Some(undone) = undone.filter(|_| self.would_give_away(key)) {
            drop(self.clone().evacuate_one(key.clone(), undone.child_token()));
        }
    }

    async fn own_volumes(&self) -> Vec<io::Result<StoredVolume>> {
        let mut all = self.all().await.unwrap_or_else(|error| vec![Err(error)]);
        all.retain(|volume| !volume.as_ref().is_ok_and(|volume| volume.title.role == Role::Copy));
        all
    }

    fn why_it_stays(&self, volume: &StoredVolume) -> Option<String> {
        match self.heirs_of(volume) {
            _ if volume.title.role == Role::Superseded => {
                Some("`embermesh volume save` reads it, and `volume delete` deletes it".to_owned())
            }
            Ok(heirs) => heirs.is_empty().then(|| "no peer can run its service".to_owned()),
            Err(error) => Some(error.to_string()),
        }
    }

    fn evacuate_one(self: Arc<Self>, key: VolumeKey, undone: CancellationToken) -> Detached<Result<Fate, Error>> {
        Detached::new(async move {
            let (mut volume, _job) = undone.run_until_cancelled(self.begin_job(&key)).await.ok_or(Error::Undone)??;
            let mut fate = Fate::Stays(self.why_it_stays(&volume).unwrap_or("its peers drain too".to_owned()));
            let mut tries = 0;
            for heir in self.heirs_of(&volume).unwrap_or_default() {
                if volume.title.role != Role::Primary || tries == MOST_HEIRS {
                    break;
                }
                let error = match Box::pin(self.move_to(&volume, &heir, &undone)).await {
                    Ok(Arrival::Serves) => return Ok(Fate::Moved(heir)),
                    Ok(Arrival::FailsToStart) => {
                        self.take_back(&key, &heir).await?;
                        Error::Other(format!("its service does not start on node {heir}: see `embermesh action logs`"))
                    }
                    Err(Error::PeerDrains(_)) => continue,
                    Err(error) => error,
                };
                fate = Fate::Failed(error);
                tries += 1;
                volume = self.open(&key).await?;
            }
            match volume.title.role {
                Role::Copy => Ok(Fate::Moved(volume.title.term.node)),
                Role::Given => Err(undelivered(&volume.title.term.node)),
                Role::Primary | Role::Superseded => Ok(fate),
            }
        })
    }

    pub(super) async fn take_back(self: &Arc<Self>, key: &VolumeKey, heir: &NodeId) -> Result<(), Error> {
        self.tended(&key.id, |it| it.is_returning = true);
        let returned =
            self.link(heir, key.clone()).call(Step::MoveTo(self.context.id().to_string()), LONGEST_JOB).await;
        self.tended(&key.id, |it| it.is_returning = false);
        returned.map(drop)
    }
}

impl fmt::Display for Evacuee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.name)?;
        match &self.fate {
            Fate::Moved(heir) => write!(f, "has moved to {heir}"),
            Fate::Stays(why) => write!(f, "stays: {why}"),
            Fate::Failed(error) => write!(f, "did not move: {error}"),
        }
    }
}

fn name_of(volume: &StoredVolume) -> String {
    match volume.title.role {
        Role::Superseded => format!("the superseded volume {} of {}", volume.id, service_id(volume)),
        _ => format!("the volume of {}", service_id(volume)),
    }
}
