//! Gives this node's volumes to their containers, one at a time.
//!
//! A container has its volume until the engine has confirmed its removal. The engines fence off those of earlier epochs.

mod attempts;
mod hooks;
mod index;
mod safeguard;
mod sizes;
mod snapshots;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ActionId;
use embermesh_core::input::StartFailure;
use embermesh_core::mutations::{Mutation, on};
use embermesh_core::volume::Title;
use embermesh_engine::Engine;
use embermesh_engine::service::{VolumeSpec, Work};
use embermesh_store::volumes::{Marker, StoredVolume, is_disk_full};
use embermesh_types::volume::Volume;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use self::attempts::Attempt;
pub(crate) use self::attempts::restore_command;
pub(crate) use self::hooks::Hooks;
pub(crate) use self::index::{Folder, VolumeIndex};
pub(crate) use self::safeguard::UPDATE_PATIENCE;
pub(crate) use self::snapshots::OpenSnapshots;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::containers::start::{Failure, given_up};
use crate::containers::table::ContainerTable;
use crate::containers::trials::{Trials, Turn};
use crate::context::Context;
use crate::volumes::seals::Seals;

/// In the data folder.
const FOLDER: &str = "volumes";
/// How long a start or a deletion waits for the last container to go.
pub(crate) const EXIT_PATIENCE: Duration = Duration::from_secs(30);
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Mounts {
    index: Arc<VolumeIndex>,
    refreshing: Arc<AsyncMutex<()>>,
    by_id: Mutex<BTreeMap<String, Mount>>,
    /// The id of each container's volume.
    of_containers: Mutex<BTreeMap<u64, String>>,
}

/// Names a time in which nothing changes a volume's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Rest(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    Nobody,
    /// Its answers pass through the volume's gate.
    Server,
    /// It acknowledges its jobs on connections that this node may not see.
    Worker,
    /// A deployment, a stop, a fill or the like, which will end.
    Operation,
}

/// What this epoch knows of the use of one volume.
#[derive(Default)]
struct Mount {
    /// Whoever holds it may change the files.
    turn: Arc<AsyncMutex<()>>,
    /// Held for each change of the snapshots or of a pending undo. It is taken after the turn.
    snapshots: Arc<AsyncMutex<()>>,
    user: Option<User>,
    rest: Rest,
    used_mb: Option<u64>,
    measured_in: Option<Rest>,
    measured: Option<sizes::Measured>,
    /// The deployments that are under way, by their revisions.
    attempts: BTreeMap<String, Attempt>,
    /// A version without a trial that may start without a snapshot.
    forced_version: Option<String>,
    /// When the newest secret was set for which a snapshot has been tried.
    secret_set_ms: u64,
    /// Whether a server has reached another service since the files were replaced.
    had_contact: bool,
    /// Whether a container has started since the files were replaced, or else why the last has not.
    start: Option<Result<(), String>>,
}

struct User {
    container: u64,
    size_mb: u64,
    _turn: Turn,
}

impl Mounts {
    fn with<T>(&self, id: &str, work: impl FnOnce(&mut Mount) -> T) -> T {
        let mut all = self.by_id.lock();
        match all.get_mut(id) {
            Some(mount) => work(mount),
            None => work(all.entry(id.to_owned()).or_default()),
        }
    }

    fn id_of(&self, container: u64) -> Option<String> {
        self.of_containers.lock().get(&container).cloned()
    }
}

impl Mount {
    /// Something else than a container has changed the files.
    fn note_change(&mut self) {
        self.rest.0 += 1;
        self.used_mb = None;
        self.measured = None;
        self.start = None;
        self.had_contact = false;
    }
}

/// Decides who may change each volume's files, and takes the snapshots by which a change is undone.
pub(crate) struct Mounter {
    /// Blocking work takes it along.
    mounts: Arc<Mounts>,
    pub(super) seals: Arc<Seals>,
    engine: Arc<dyn Engine>,
    table: Arc<ContainerTable>,
    trials: Arc<Trials>,
    actions: Arc<Actions>,
    context: Arc<Context>,
}

impl Mounter {
    pub(crate) fn new(
        seals: Arc<Seals>,
        engine: Arc<dyn Engine>,
        table: Arc<ContainerTable>,
        trials: Arc<Trials>,
        actions: Arc<Actions>,
        context: Arc<Context>,
    ) -> Self {
        Self { mounts: Arc::default(), seals, engine, table, trials, actions, context }
    }

    /// Never makes a folder, so a service can't start on an empty one in the place of its data.
    async fn mount_volume(
        &self,
        container: u64,
        service: &Action,
        wanted: &Volume,
        trial: Option<&ActionId>,
    ) -> Result<VolumeSpec, Failure> {
        let refusal = |why: String| (StartFailure::Init, why);
        let Some(place) = &wanted.place else {
            return Err(refusal("its volume does not exist yet: `embermesh deploy` makes it".to_owned()));
        };
        let id = &place.id;
        // An operator may have brought the folder, or removed it.
        self.mounts.index.note_change(id);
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
        let kept = trial.and_then(|trial| self.trials.kept_turn(trial));
        let is_first = kept.is_none();
        let turn = match kept {
            Some(_) if self.volume_user(id).is_some() => {
                return Err((StartFailure::Busy, format!("volume {id}: a container still has it")));
            }
            Some(turn) => turn,
            None => {
                let turn = self.turn_at(id, EXIT_PATIENCE).await;
                Arc::new(turn.map_err(|error| (StartFailure::Away, format!("volume {id}: {error}")))?)
            }
        };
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
        if is_first {
            Box::pin(self.settle_undo(&volume, true)).await.map_err(unusable)?;
        }
        let checked = volume.clone();
        let turn = self.in_volumes(move |_| make_whole(&checked).map(|()| turn)).await.map_err(unusable)?;
        // An operator may have deleted files since.
        if self.excess(id, wanted.size_mb).is_some() {
            self.measure_volume(volume.clone()).await;
        }
        if let Some(excess) = self.excess(id, wanted.size_mb) {
            return Err(refusal(excess));
        }
        let local = self.table.get(container).ok_or_else(given_up)?;
        if is_first {
            Box::pin(self.safeguard(&local, &volume, wanted.size_mb, trial.is_some())).await.map_err(refusal)?;
            trial.inspect(|trial| self.trials.keep_turn(trial, &turn));
        }
        // The verdict of a trial that has ended meanwhile says that the volume is untouched.
        if trial.is_some_and(|trial| !self.trials.has(trial)) {
            return Err(given_up());
        }
        if trial.is_some() && !local.is_one_off() {
            self.change_attempt(service, |it| it.had_server = true);
            if service.service().is_some_and(|it| it.stays_on()) {
                Box::pin(self.expose_trial(&volume, service)).await.map_err(unusable)?;
            }
        }
        local.set_gate(self.seals.gate_of(&volume));
        // Under this lock, the container's removal can't miss the entry.
        let containers = self.table.read();
        containers.get(&container).ok_or_else(given_up)?;
        self.mounts.with(id, |it| it.user = Some(User { container, size_mb: wanted.size_mb, _turn: turn }));
        self.mounts.of_containers.lock().insert(container, id.clone());
        Ok(spec)
    }

    /// The engine has removed the container.
    fn unmount_volume(&self, container: u64) {
        self.note_volume_rests(container);
        let id = self.mounts.of_containers.lock().remove(&container);
        id.inspect(|id| self.mounts.with(id, |it| it.user = None));
    }

    fn note_volume_rests(&self, container: u64) {
        if let Some(id) = self.mounts.id_of(container) {
            self.mounts.with(&id, |it| it.rest.0 += 1);
            self.seals.get(&id).inspect(|gate| gate.ask_for_look());
        }
    }

    /// Who may change the volume's files just now.
    pub(super) fn volume_writer(&self, id: &str) -> Writer {
        let (user, is_held, is_tried) = self.mounts.with(id, |it| {
            (it.user.as_ref().map(|user| user.container), Arc::strong_count(&it.turn) > 1, !it.attempts.is_empty())
        });
        match user.and_then(|container| self.table.get(container)) {
            _ if is_tried => Writer::Operation,
            Some(local) if local.is_being_removed() || local.is_one_off() => Writer::Operation,
            Some(local) if local.entry.service().is_some_and(|service| service.worker) => Writer::Worker,
            Some(_) => Writer::Server,
            None if is_held => Writer::Operation,
            None => Writer::Nobody,
        }
    }

    /// `None` while a program may write. Between two calls with the same result, the files have not changed.
    pub(crate) fn volume_rest(&self, id: &str) -> Option<Rest> {
        let is_paused = |container| self.context.driver().look(|core| core.inventory().is_paused(container));
        self.volume_user(id).is_none_or(is_paused).then(|| self.mounts.with(id, |it| it.rest))
    }

    /// The container that has the volume.
    pub(crate) fn volume_user(&self, id: &str) -> Option<u64> {
        self.mounts.with(id, |it| it.user.as_ref().map(|user| user.container))
    }

    /// Its files have changed, though no container has it.
    pub(crate) fn note_volume_changed(&self, id: &str) {
        self.mounts.with(id, Mount::note_change);
        self.mounts.index.note_change(id);
    }

    fn note_start_on_volume(&self, container: u64, outcome: Result<(), String>) {
        if let Some(id) = self.mounts.id_of(container) {
            self.mounts.with(&id, |it| it.start = it.start.take().filter(Result::is_ok).or(Some(outcome)));
        }
    }

    /// Whether a container has started since the files were replaced, or else why the last has not.
    pub(crate) fn start_on_volume(&self, id: &str) -> Option<Result<(), String>> {
        self.mounts.with(id, |it| it.start.clone())
    }

    /// Whether a server has reached another service since the files were replaced.
    pub(crate) fn had_contact(&self, id: &str) -> bool {
        self.mounts.with(id, |it| it.had_contact)
    }

    /// What its service, or that one's tombstone, says of this volume.
    pub(crate) fn published_volume(&self, StoredVolume { id, marker, .. }: &StoredVolume) -> Option<Volume> {
        self.published(&marker.namespace, &marker.service, id)
    }

    pub(super) fn published(&self, namespace: &str, service: &str, id: &str) -> Option<Volume> {
        let named = self.actions.registry().get_any(namespace, service)?.volume();
        named.filter(|volume| volume.place.as_ref().is_some_and(|place| place.id == id))
    }

    /// Waits until no process has the volume, not even one of an earlier epoch. None gets it while the result lives.
    pub(crate) async fn fence_volume(
        &self,
        volume: &StoredVolume,
        patience: Duration,
    ) -> io::Result<OwnedMutexGuard<()>> {
        let user = self.volume_user(&volume.id).and_then(|container| self.table.get(container));
        let stop_timeout = user.and_then(|local| local.entry.stop_timeout_ms()).map(Duration::from_millis);
        let turn = self.turn_at(&volume.id, patience + stop_timeout.unwrap_or_default()).await?;
        self.end_earlier_users(volume, None).await?;
        Box::pin(self.settle_undo(volume, true)).await?;
        Ok(turn)
    }

    /// The caller has the turn, so only a container of an earlier epoch can have the volume, or the frozen members of a stack.
    /// Those that wait for the revision `heir` stay.
    async fn end_earlier_users(&self, volume: &StoredVolume, heir: Option<&str>) -> io::Result<()> {
        if let Some(services) = self.engine.services().filter(|_| !volume.marker.paths.is_empty()) {
            services.release_volume(&volume.id, heir).await.map_err(io::Error::other)?;
        }
        let unlocked = async {
            loop {
                let volume = volume.clone();
                if !self.in_volumes(move |_| volume.is_locked()).await? {
                    return Ok(());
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
        services.while_frozen(&self.table.id_of(container), work).await.map_err(io::Error::other)?;
        // A frozen container can still be killed, and be followed by another.
        if self.volume_user(id) == Some(container) {
            Ok(())
        } else {
            Err(io::Error::other("its container has ended meanwhile"))
        }
    }

    pub(crate) fn volume_index(&self) -> &Arc<VolumeIndex> {
        &self.mounts.index
    }

    /// Brings the index up to date, unless the disk hangs. Returns the folders that were read for that.
    pub(crate) async fn refresh_volumes(&self) -> Vec<Arc<Folder>> {
        let index = self.mounts.index.clone();
        let Some(alone) = self.mounts.refreshing.clone().try_lock_owned().ok().filter(|_| index.is_stale()) else {
            return Vec::new();
        };
        let refreshed = self.in_volumes(move |root| {
            let _alone = alone;
            index.refresh(root)
        });
        timeout(LIST_TIMEOUT, refreshed).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    pub(crate) async fn is_disk_of_volumes_full(&self) -> bool {
        matches!(timeout(LIST_TIMEOUT, self.in_volumes(|root| Ok(is_disk_full(root)))).await, Ok(Ok(true)))
    }

    pub(crate) async fn open_volume(&self, namespace: &str, id: &str) -> io::Result<StoredVolume> {
        let (namespace, id) = (namespace.to_owned(), id.to_owned());
        self.in_volumes(move |root| StoredVolume::open_in(root, &namespace, &id)).await
    }

    /// The volume's copy is not sealed while somebody has the turn, unless that is a server.
    pub(crate) async fn turn_at(&self, id: &str, patience: Duration) -> io::Result<OwnedMutexGuard<()>> {
        let turn = self.mounts.with(id, |it| it.turn.clone());
        let turn =
            timeout(patience, turn.lock_owned()).await.map_err(|_| io::Error::other("a container still has it"))?;
        if let Some(gate) = self.seals.get(id) {
            Box::pin(gate.unseal()).await.map_err(io::Error::other)?;
        }
        Ok(turn)
    }

    fn volumes_folder(&self) -> PathBuf {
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
    volume.apply_journal()?;
    for folder in volume.folders() {
        if !folder.symlink_metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
    }
    Ok(())
}
