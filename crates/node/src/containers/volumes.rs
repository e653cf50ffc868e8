//! Gives this node's volumes to their containers, one at a time, and keeps them within their sizes.
//!
//! A container has its volume until the engine has confirmed its removal. The engines fence off those of earlier epochs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::input::StartFailure;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::output::IntentKind;
use embermesh_core::volume::Title;
use embermesh_engine::service::{VolumeSpec, Work};
use embermesh_store::volumes::{Marker, StoredVolume};
use embermesh_types::volume::Volume;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::Containers;
use super::start::Failure;
use crate::actions::registry::entity::Action;

/// In the data folder.
const FOLDER: &str = "volumes";
/// How long a start or a deletion waits for the last container to go.
pub(crate) const EXIT_PATIENCE: Duration = Duration::from_secs(30);
/// The pause between two measurements is at least this, and so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 50;
const LOCK_POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Mounts {
    /// By id. Whoever holds a volume's turn may change its files.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// By the number of their container.
    mounted: Mutex<BTreeMap<u64, Mounted>>,
    used_mb: Mutex<BTreeMap<String, u64>>,
    /// The volumes whose containers were paused, or have ended.
    resting: Mutex<BTreeSet<String>>,
}

struct Mounted {
    id: String,
    size_mb: u64,
    _turn: OwnedMutexGuard<()>,
}

impl Containers {
    /// Never makes a folder, so a service can't start on an empty one in the place of its data.
    pub(super) async fn mount_volume(
        &self,
        container: u64,
        service: &Action,
        wanted: &Volume,
    ) -> Result<VolumeSpec, Failure> {
        let refusal = |why: String| (StartFailure::Init, why);
        let Some(place) = &wanted.place else {
            return Err(refusal("its volume does not exist yet: `embermesh deploy` makes it".to_owned()));
        };
        let id = &place.id;
        if on(Mutation::MakesMissingFolder) {
            let marker = Marker {
                namespace: service.namespace.clone(),
                service: service.name.clone(),
                paths: wanted.paths.clone(),
            };
            let title = Title { term: place.term(), ..Title::of_new_volume(self.context.id()) };
            StoredVolume::create(&self.volumes_folder(), id.clone(), marker, title).ok();
        }
        let unusable = |error: io::Error| {
            refusal(format!(
                "its volume {id} can't be used ({error}): restore {FOLDER}/{id} in the data folder of node {}, or see `embermesh volume recover`",
                self.context.id()
            ))
        };
        let volume = self.open_volume(&service.namespace, id).await.map_err(unusable)?;
        let Marker { service: owner, paths, .. } = volume.marker.clone();
        if owner != service.name || BTreeSet::from_iter(&paths) != BTreeSet::from_iter(&wanted.paths) {
            return Err(refusal(format!(
                "volume {id} was made for `{owner}` with the paths {paths:?}: deploy it so, or delete the volume"
            )));
        }
        let turn = self
            .turn_at(id, EXIT_PATIENCE)
            .await
            .map_err(|error| (StartFailure::Away, format!("volume {id}: {error}")))?;
        // Only now can the volume no longer be given away.
        let volume = self.open_volume(&service.namespace, id).await.map_err(unusable)?;
        let published = self.published_volume(&volume).and_then(|it| it.place).unwrap_or(place.clone()).term();
        if !volume.title.may_start(self.context.id(), &published) {
            return Err(refusal(
                "this node has only a copy of its volume, or older files: see `embermesh volume list`".to_owned(),
            ));
        }
        let spec =
            VolumeSpec { id: id.clone(), lock: volume.marker_file(), folders: volume.folders().collect(), paths };
        let checked = volume.clone();
        let turn = self.in_volumes(move |_| make_whole(&checked).map(|()| turn)).await.map_err(unusable)?;
        // An operator may have deleted files since.
        if self.excess(id, wanted.size_mb).is_some() {
            self.measure_volume(volume).await;
        }
        if let Some(excess) = self.excess(id, wanted.size_mb) {
            return Err(refusal(excess));
        }
        // Under this lock, the container's removal can't miss the entry.
        let containers = self.read();
        containers.get(&container).ok_or_else(super::start::given_up)?;
        self.mounts.mounted.lock().insert(container, Mounted { id: id.clone(), size_mb: wanted.size_mb, _turn: turn });
        Ok(spec)
    }

    /// The engine has removed the container.
    pub(super) fn unmount_volume(&self, container: u64) {
        self.note_volume_rests(container);
        self.mounts.mounted.lock().remove(&container);
    }

    pub(super) fn note_volume_rests(&self, container: u64) {
        let id = self.mounts.mounted.lock().get(&container).map(|mounted| mounted.id.clone());
        self.mounts.resting.lock().extend(id);
    }

    pub(crate) fn take_resting_volumes(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.mounts.resting.lock())
    }

    /// The container that has the volume.
    pub(crate) fn volume_user(&self, id: &str) -> Option<u64> {
        self.mounts.mounted.lock().iter().find(|(_, mounted)| mounted.id == id).map(|(container, _)| *container)
    }

    pub(crate) fn volume_used_mb(&self, id: &str) -> Option<u64> {
        self.mounts.used_mb.lock().get(id).copied()
    }

    /// Its files have changed, though no container has it.
    pub(crate) fn measure_volume_again(&self, id: &str) {
        self.mounts.used_mb.lock().remove(id);
    }

    /// What its service, or that one's tombstone, says of this volume.
    pub(crate) fn published_volume(&self, StoredVolume { id, marker, .. }: &StoredVolume) -> Option<Volume> {
        let named = self.actions.registry().get_any(&marker.namespace, &marker.service)?.volume();
        named.filter(|volume| volume.place.as_ref().is_some_and(|place| place.id == *id))
    }

    /// Waits until no process has the volume, not even one of an earlier epoch. None gets it while the result lives.
    pub(crate) async fn fence_volume(
        &self,
        volume: &StoredVolume,
        patience: Duration,
    ) -> io::Result<OwnedMutexGuard<()>> {
        let user = self.volume_user(&volume.id).and_then(|container| self.get(container));
        let stop_timeout = user.and_then(|local| local.entry.stop_timeout_ms()).map(Duration::from_millis);
        let turn = self.turn_at(&volume.id, patience + stop_timeout.unwrap_or_default()).await?;
        if let Some(services) = self.engine.services().filter(|_| !volume.marker.paths.is_empty()) {
            services.release_volume(&volume.id).await.map_err(io::Error::other)?;
        }
        let unlocked = async {
            loop {
                let volume = volume.clone();
                if !self.in_volumes(move |_| volume.is_locked()).await? {
                    return Ok(turn);
                }
                sleep(LOCK_POLL).await;
            }
        };
        timeout(EXIT_PATIENCE, unlocked).await.map_err(|_| io::Error::other("a process still has it"))?
    }

    /// Does blocking work while the volume's container is frozen.
    pub(crate) async fn freeze_volume(&self, id: &str, work: Work) -> io::Result<()> {
        let changes = || io::Error::other("its files keep changing, though no container has them");
        let (container, services) = self.volume_user(id).zip(self.engine.services()).ok_or_else(changes)?;
        services.while_frozen(&self.id_of(container), work).await.map_err(io::Error::other)?;
        // A frozen container can still be killed, and be followed by another.
        if self.volume_user(id) == Some(container) {
            Ok(())
        } else {
            Err(io::Error::other("its container has ended meanwhile"))
        }
    }

    /// Measures each volume once, and those of containers again and again. Stops a container whose volume is too large.
    pub(crate) async fn keep_volumes_measured(&self) {
        loop {
            let began = Instant::now();
            let all = Vec::from_iter(self.in_volumes(StoredVolume::all).await.into_iter().flatten().flatten());
            let ids = BTreeSet::from_iter(all.iter().map(|volume| &volume.id));
            self.mounts.turns.lock().retain(|id, turn| ids.contains(id) || Arc::strong_count(turn) > 1);
            self.mounts.used_mb.lock().retain(|id, _| ids.contains(id));
            for volume in all {
                let id = volume.id.clone();
                let user =
                    self.mounts.mounted.lock().iter().find(|(_, it)| it.id == id).map(|(n, it)| (*n, it.size_mb));
                let is_known = self.mounts.used_mb.lock().contains_key(&id);
                if user.is_some() || !is_known {
                    self.measure_volume(volume).await;
                }
                if let Some((container, size_mb)) = user
                    && let Some(excess) = self.excess(&id, size_mb)
                {
                    self.note_end(container, excess);
                    self.context.step(Input::IntentRequested { container, kind: IntentKind::Remove, force: true });
                }
            }
            sleep(LEAST_PAUSE.max(PAUSE_FACTOR * began.elapsed())).await;
        }
    }

    async fn measure_volume(&self, volume: StoredVolume) {
        if let Ok((used_mb, id)) = self.in_volumes(move |_| Ok((volume.used_mb(), volume.id))).await {
            self.mounts.used_mb.lock().insert(id, used_mb);
        }
    }

    fn excess(&self, id: &str, size_mb: u64) -> Option<String> {
        let used_mb = *self.mounts.used_mb.lock().get(id)?;
        (used_mb > size_mb).then(|| {
            format!(
                "its volume holds {used_mb} MiB, more than its {size_mb} MiB: deploy it with a higher --volume-size"
            )
        })
    }

    pub(crate) async fn open_volume(&self, namespace: &str, id: &str) -> io::Result<StoredVolume> {
        let (namespace, id) = (namespace.to_owned(), id.to_owned());
        self.in_volumes(move |root| StoredVolume::open_in(root, &namespace, &id)).await
    }

    pub(crate) async fn turn_at(&self, id: &str, patience: Duration) -> io::Result<OwnedMutexGuard<()>> {
        let turn = self.mounts.turns.lock().entry(id.to_owned()).or_default().clone();
        timeout(patience, turn.lock_owned()).await.map_err(|_| io::Error::other("a container still has it"))
    }

    pub(crate) fn volumes_folder(&self) -> PathBuf {
        self.context.identity().data_dir().join(FOLDER)
    }

    pub(crate) async fn in_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let root = self.volumes_folder();
        self.context.lifecycle().blocking().run(move || work(&root)).await?
    }
}

fn make_whole(volume: &StoredVolume) -> io::Result<()> {
    for folder in volume.folders() {
        if !folder.symlink_metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
    }
    volume.apply_journal()
}
