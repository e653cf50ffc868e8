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
use embermesh_core::output::IntentKind;
use embermesh_engine::service::VolumeSpec;
use embermesh_store::volumes::{Marker, StoredVolume};
use embermesh_types::volume::{Place, Volume, VolumeView};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::Containers;
use super::start::Failure;
use crate::actions::registry::entity::Action;

/// In the data folder.
const FOLDER: &str = "volumes";
const MOST_OF_A_NAMESPACE: usize = 1_000;
/// How long a start or a deletion waits for the last container to go.
const EXIT_PATIENCE: Duration = Duration::from_secs(30);
/// The pause between two measurements is at least this, and so many times as long as the last one took.
const LEAST_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 50;

#[derive(Default)]
pub(super) struct Volumes {
    /// By id. Whoever holds a volume's turn may change its files.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// By the number of their container.
    mounted: Mutex<BTreeMap<u64, Mounted>>,
    used_mb: Mutex<BTreeMap<String, u64>>,
    creating: Arc<Mutex<()>>,
}

struct Mounted {
    id: String,
    size_mb: u64,
    _turn: OwnedMutexGuard<()>,
}

impl Containers {
    /// Makes an empty volume, unless the service has one here.
    pub(crate) async fn create_volume(&self, marker: Marker) -> io::Result<Place> {
        let creating = self.volumes.creating.clone();
        let create = move |root: &Path| {
            let _alone = creating.lock();
            let mut others = StoredVolume::all(root)?;
            others.retain(|other| other.marker.namespace == marker.namespace);
            match others.iter().find(|other| other.marker.service == marker.service) {
                Some(present) => Ok(present.clone()),
                None if others.len() >= MOST_OF_A_NAMESPACE => Err(io::Error::other(format!(
                    "the namespace has {MOST_OF_A_NAMESPACE} volumes here: delete unused ones"
                ))),
                None => StoredVolume::create(root, Uuid::new_v4().simple().to_string(), marker),
            }
        };
        Ok(self.view_of(self.in_volumes(create).await?).place)
    }

    /// Those of one namespace, or of all.
    pub(crate) async fn list_volumes(&self, namespace: Option<&str>) -> io::Result<Vec<VolumeView>> {
        let all = self.in_volumes(StoredVolume::all).await?.into_iter();
        Ok(all
            .filter(|it| namespace.is_none_or(|name| name == it.marker.namespace))
            .map(|it| self.view_of(it))
            .collect())
    }

    /// Fails while its service exists.
    pub(crate) async fn delete_volume(&self, namespace: &str, id: &str) -> io::Result<()> {
        let volume = self.open_volume(namespace, id).await?;
        let check_unused = || match self.view_of(volume.clone()) {
            VolumeView { size_mb: None, .. } => Ok(()),
            VolumeView { service, .. } => {
                Err(io::Error::other(format!("its service exists: run `embermesh action delete {service}` first")))
            }
        };
        check_unused()?;
        let turn = self.turn_at(id).await?;
        check_unused()?;
        self.in_volumes(move |_| {
            let _turn = turn;
            volume.delete()
        })
        .await?;
        self.volumes.turns.lock().remove(id);
        self.volumes.used_mb.lock().remove(id);
        Ok(())
    }

    /// Never makes a folder, so a service can't start on an empty one in the place of its data.
    pub(super) async fn mount_volume(
        &self,
        container: u64,
        service: &Action,
        wanted: &Volume,
    ) -> Result<VolumeSpec, Failure> {
        let refusal = |why: String| (StartFailure::Init, why);
        let Some(Place { id, .. }) = &wanted.place else {
            return Err(refusal("its volume does not exist yet: `embermesh deploy` makes it".to_owned()));
        };
        let unusable = |error: io::Error| {
            refusal(format!(
                "its volume {id} can't be used ({error}): restore {FOLDER}/{id} in the data folder of node {}",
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
        let turn = self.turn_at(id).await.map_err(|error| (StartFailure::Away, format!("volume {id}: {error}")))?;
        let spec =
            VolumeSpec { id: id.clone(), lock: volume.marker_file(), folders: volume.folders().collect(), paths };
        let folders = spec.folders.clone();
        self.in_volumes(move |_| check_folders(&folders)).await.map_err(unusable)?;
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
        self.volumes.mounted.lock().insert(container, Mounted { id: id.clone(), size_mb: wanted.size_mb, _turn: turn });
        Ok(spec)
    }

    /// The engine has removed the container.
    pub(super) fn unmount_volume(&self, container: u64) {
        self.volumes.mounted.lock().remove(&container);
    }

    /// Measures each volume once, and those of containers again and again. Stops a container whose volume is too large.
    pub(crate) async fn keep_volumes_measured(&self) {
        loop {
            let began = Instant::now();
            for volume in self.in_volumes(StoredVolume::all).await.unwrap_or_default() {
                let id = volume.id.clone();
                let user =
                    self.volumes.mounted.lock().iter().find(|(_, it)| it.id == id).map(|(n, it)| (*n, it.size_mb));
                let is_known = self.volumes.used_mb.lock().contains_key(&id);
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
            self.volumes.used_mb.lock().insert(id, used_mb);
        }
    }

    fn excess(&self, id: &str, size_mb: u64) -> Option<String> {
        let used_mb = *self.volumes.used_mb.lock().get(id)?;
        (used_mb > size_mb).then(|| {
            format!(
                "its volume holds {used_mb} MiB, more than its {size_mb} MiB: deploy it with a higher --volume-size"
            )
        })
    }

    /// Another namespace's volume looks like none.
    async fn open_volume(&self, namespace: &str, id: &str) -> io::Result<StoredVolume> {
        let id = id.to_owned();
        let volume = self.in_volumes(move |root| StoredVolume::open(root, &id)).await?;
        if volume.marker.namespace == namespace { Ok(volume) } else { Err(nix::errno::Errno::ENOENT.into()) }
    }

    async fn turn_at(&self, id: &str) -> io::Result<OwnedMutexGuard<()>> {
        let turn = self.volumes.turns.lock().entry(id.to_owned()).or_default().clone();
        timeout(EXIT_PATIENCE, turn.lock_owned()).await.map_err(|_| io::Error::other("a container still has it"))
    }

    fn view_of(&self, StoredVolume { id, marker, .. }: StoredVolume) -> VolumeView {
        let entity = self.actions.registry().get_any(&marker.namespace, &marker.service).filter(|it| !it.is_deleted());
        let wanted =
            entity.and_then(|it| it.volume()).filter(|it| it.place.as_ref().is_some_and(|place| place.id == id));
        VolumeView {
            service: marker.service,
            used_mb: self.volumes.used_mb.lock().get(&id).copied(),
            size_mb: wanted.map(|volume| volume.size_mb),
            place: Place { id, node: self.context.id().to_string() },
        }
    }

    async fn in_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let root = self.context.identity().data_dir().join(FOLDER);
        self.context.lifecycle().blocking().run(move || work(&root)).await?
    }
}

fn check_folders(folders: &[PathBuf]) -> io::Result<()> {
    for folder in folders {
        if !folder.symlink_metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
    }
    Ok(())
}
