//! This node's volumes, and its copies of those of peers. The core's `volume` module decides; the titles on the disk are its state.
//!
//! | module | job |
//! | --- | --- |
//! | `mounter` | gives a volume to one container at a time, and undoes a failed deployment's changes. Its `hooks` answer the containers |
//! | `seeding` | a new volume begins with the files of its service's container |
//! | `mesh` | operators' commands for the volumes of all nodes. Its `down` lists the services that a lost node keeps down |
//! | `duties` | what each folder needs from time to time |
//! | `restart` | whether a folder is still the newest |
//! | `capture`, `sending`, `receiving` | the files of one moment, and their way to a peer |
//! | `seals`, `failover` | whether a peer's copy is complete, and its takeover when this node is lost |
//! | `moving`, `evacuation`, `offers` | giving one volume away, all of them, and one that the core offers |
//! | `leaving` | handing this node's copies on |
//! | `saving`, `pulling`, `filling` | the files' way out as a tar or as pieces, and their way in |
//! | `snapshots` | the daily ones, and going back to one |
//! | `link`, `session` | the calls between nodes, and the transfers that take several |
//!
//! Locks are taken in this order: a volume's `job`, its turn among the containers, its snapshots, its `session`.

mod capture;
mod duties;
pub(crate) mod evacuation;
mod failover;
mod filling;
mod leaving;
pub(crate) mod link;
pub(crate) mod mesh;
pub(crate) mod mounter;
mod moving;
mod offers;
mod pulling;
mod receiving;
mod restart;
mod saving;
pub(crate) mod seals;
pub(crate) mod seeding;
mod sending;
mod session;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use embermesh_core::volume::pace::Pace;
use embermesh_core::volume::{Objection, Role, Term, Title};
use embermesh_core::{ActionId, ActionSpec, NodeId, Time};
use embermesh_store::volumes::{Marker, Scan, StoredVolume};
use embermesh_types::volume::{CopyView, Place, State, VolumeView};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use self::duties::{Chore, Failure};
use self::mounter::{EXIT_PATIENCE, LIST_TIMEOUT, Mounter, Rest, VolumeIndex};
use self::pulling::Pull;
use self::seeding::Seeder;
use self::sending::Copied;
use self::session::Session;
use crate::actions::registry::entity::Action;
use crate::actions::{ActionError, Actions};
use crate::containers::Containers;
use crate::context::Context;
use crate::peers::membership::Membership;
use crate::tenants::shared_room::SharedRoom;
use crate::tenure::Tenures;

const MOST_OF_A_NAMESPACE: usize = 1_000;
/// Bounds the waits that grow with a volume's size.
pub(crate) const LONGEST_JOB: Duration = Duration::from_hours(1);

pub(crate) struct Volumes {
    pub(crate) mounter: Arc<Mounter>,
    pub(crate) seeder: Arc<Seeder>,
    by_id: Mutex<BTreeMap<String, Tended>>,
    evacuations: Mutex<evacuation::Evacuations>,
    /// The evacuation of a leave that is under way.
    leaving: Mutex<Weak<CancellationToken>>,
    /// Held while an offered volume moves.
    offering: Arc<AsyncMutex<()>>,
    transfers: SharedRoom,
    /// Whether the primaries that this node had at its start have been compared with their copies.
    are_checked: AtomicBool,
    pub(crate) tenures: Arc<Tenures>,
    creating: Arc<Mutex<()>>,
    actions: Arc<Actions>,
    containers: Arc<Containers>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Objection(#[from] Objection),
    #[error(transparent)]
    Registry(#[from] ActionError),
    #[error("the drain was undone or has reached its --deadline, or an offered service has a visitor")]
    Undone,
    #[error("{0}")]
    Other(String),
    #[error("node {node} refuses: {why}")]
    Refused { node: NodeId, why: String },
    #[error("node {0} is draining")]
    PeerDrains(NodeId),
    #[error("node {node} did not answer ({why})")]
    Silent { node: NodeId, why: String },
}

#[derive(Debug, Clone)]
pub(crate) struct VolumeKey {
    pub(crate) namespace: String,
    pub(crate) id: String,
}

/// What this epoch keeps in memory for one folder.
#[derive(Default)]
struct Tended {
    /// Held for a whole chore, move, save, fill, restore or deletion.
    job: Arc<AsyncMutex<()>>,
    /// Also held for each change of the title.
    session: Arc<AsyncMutex<Option<Session>>>,
    /// One of the present files, and one of a snapshot. They change nothing, so they run beside the session.
    pulls: Vec<Pull>,
    pace: Pace,
    copied: Option<Copied>,
    /// Only at the holder of a copy.
    heir: Option<failover::Heir>,
    /// When a copy's node asks whether it is still needed.
    asks_at: Time,
    /// The earliest time for a daily snapshot, and the rest in which the last one was made.
    daily_at: Option<Time>,
    daily_in: Option<Rest>,
    /// With its end.
    last_chore: Option<(Chore, Time)>,
    failures: Vec<Failure>,
    /// Its service does not start at the heir, so this node takes it back although it drains.
    is_returning: bool,
}

impl Volumes {
    pub(crate) fn new(
        mounter: Arc<Mounter>,
        seeder: Arc<Seeder>,
        tenures: Arc<Tenures>,
        actions: Arc<Actions>,
        containers: Arc<Containers>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            mounter,
            seeder,
            by_id: Mutex::default(),
            evacuations: Mutex::default(),
            leaving: Mutex::default(),
            offering: Arc::default(),
            transfers: SharedRoom::new(session::AT_ONCE, session::OF_NAMESPACE),
            creating: Arc::default(),
            are_checked: AtomicBool::default(),
            tenures,
            actions,
            containers,
            membership,
            context,
        }
    }

    /// Makes an empty volume, unless the service has one here.
    pub(crate) async fn create(&self, marker: Marker) -> Result<Place, Error> {
        if self.is_evacuated() {
            return Err(Objection::Draining.into());
        }
        let creating = self.creating.clone();
        let title = Title::of_new_volume(self.context.id());
        let create = move |root: &Path| {
            let _alone = creating.lock();
            let mut others = StoredVolume::all(root)?.into_iter().collect::<io::Result<Vec<_>>>()?;
            others.retain(|other| other.marker.namespace == marker.namespace && other.title.role == Role::Primary);
            match others.iter().find(|other| other.marker.service == marker.service) {
                Some(present) => Ok(present.clone()),
                None if others.len() >= MOST_OF_A_NAMESPACE => Err(too_many()),
                None => StoredVolume::create(root, new_id(), marker, title),
            }
        };
        let volume = self.mounter.in_volumes(create).await?;
        self.index().note_change(&volume.id);
        Ok(place_of(&volume))
    }

    /// Each folder here, as if no other node had one of its volume. It reads the disk, so the index learns what was done by hand.
    pub(crate) async fn list(
        &self,
        namespace: &str,
        only: Option<String>,
    ) -> io::Result<embermesh_types::volume::Volumes> {
        let mut list = embermesh_types::volume::Volumes::default();
        let indexed = if only.is_none() { self.index().all() } else { Default::default() };
        let mut unseen = BTreeSet::from_iter(indexed.iter().map(|folder| folder.volume.id.clone()));
        let read = |root: &Path| {
            let ids = only.map_or_else(|| StoredVolume::ids(root), |id| Ok(vec![id]))?;
            let with_state = |volume: StoredVolume| (volume.has_folders(), volume);
            Ok(Vec::from_iter(StoredVolume::among(root, &ids).into_iter().map(|volume| volume.map(with_state))))
        };
        for found in timeout(LIST_TIMEOUT, self.mounter.in_volumes(read)).await?? {
            match found {
                Ok((has_files, volume)) => {
                    unseen.remove(&volume.id);
                    let known = self.index().get(&volume.id);
                    if known.is_none_or(|known| known.has_files != has_files || known.volume.title != volume.title) {
                        self.index().note_change(&volume.id);
                    }
                    if volume.marker.namespace == namespace {
                        list.volumes.push(self.view_of(&volume, has_files));
                    }
                }
                Err(error) => list.errors.push(format!("node {} can't read {error}", self.context.id())),
            }
        }
        unseen.iter().for_each(|id| self.index().note_change(id));
        Ok(list)
    }

    /// Those that are no mere copies, as of some moments ago.
    pub(crate) fn views(&self) -> Vec<VolumeView> {
        let all = self.index().all();
        let own = all.iter().filter(|folder| folder.volume.title.role != Role::Copy);
        own.map(|folder| self.view_of(&folder.volume, folder.has_files)).collect()
    }

    /// Fails while its service exists.
    async fn delete(&self, key: &VolumeKey) -> Result<(), Error> {
        let (volume, _job) = match self.begin_job(key).await {
            // A spare copy may have gone, or been set aside under another id, since the caller has seen it.
            Err(Error::Disk(error)) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            begun => begun?,
        };
        let check_unused = || match self.service_of(&volume) {
            Some(service) => {
                Err(Error::Other(format!("its service exists: run `embermesh action delete {}` first", service.name)))
            }
            None => Ok(()),
        };
        check_unused()?;
        let _fence = self.mounter.fence_volume(&volume, EXIT_PATIENCE).await?;
        check_unused()?;
        self.edit(key, |volume, session| {
            *session = None;
            Ok(volume.clone().delete()?)
        })
        .await
    }

    async fn all(&self) -> io::Result<Vec<io::Result<StoredVolume>>> {
        timeout(LIST_TIMEOUT, self.mounter.in_volumes(StoredVolume::all)).await?
    }

    fn index(&self) -> &Arc<VolumeIndex> {
        self.mounter.volume_index()
    }

    async fn last_scan(&self, volume: &StoredVolume) -> io::Result<Scan> {
        let epoch = self.context.epoch().0;
        self.on_disk(volume, move |volume| Ok(volume.last_scan(epoch))).await
    }

    async fn open(&self, key: &VolumeKey) -> io::Result<StoredVolume> {
        self.mounter.open_volume(&key.namespace, &key.id).await
    }

    async fn begin_job(&self, key: &VolumeKey) -> Result<(StoredVolume, OwnedMutexGuard<()>), Error> {
        let job = timeout(LONGEST_JOB, self.tended(&key.id, |it| it.job.clone()).lock_owned()).await.map_err(busy)?;
        Ok((self.open(key).await?, job))
    }

    /// Does blocking work on the volume as it is now on the disk, while nothing else changes its title or its session.
    async fn edit<T: Send + 'static>(
        &self,
        key: &VolumeKey,
        work: impl FnOnce(&mut StoredVolume, &mut Option<Session>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.edit_locked(key, self.lock_session(key).await?, work).await
    }

    async fn lock_session(&self, key: &VolumeKey) -> Result<OwnedMutexGuard<Option<Session>>, Error> {
        timeout(LONGEST_JOB, self.tended(&key.id, |it| it.session.clone()).lock_owned()).await.map_err(busy)
    }

    async fn edit_locked<T: Send + 'static>(
        &self,
        key: &VolumeKey,
        mut session: OwnedMutexGuard<Option<Session>>,
        work: impl FnOnce(&mut StoredVolume, &mut Option<Session>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let VolumeKey { namespace, id } = key.clone();
        let index = self.index().clone();
        let edit = move |root: &Path| {
            let mut volume = StoredVolume::open_in(root, &namespace, &id)?;
            let title = volume.title.clone();
            let outcome = work(&mut volume, &mut session);
            if volume.title != title || outcome.is_err() || !volume.marker_file().exists() {
                index.note_change(&id);
            }
            Ok(outcome)
        };
        self.mounter.in_volumes(edit).await?
    }

    /// Makes the next title durable. The files are whole by then.
    async fn retitle(
        &self,
        key: &VolumeKey,
        next: impl FnOnce(&Title) -> Result<Title, Objection> + Send + 'static,
    ) -> Result<StoredVolume, Error> {
        self.edit(key, |volume, session| {
            let title = next(&volume.title)?;
            if title.role == Role::Primary && volume.title.role != Role::Primary {
                *session = None;
                volume.apply_journal()?;
                volume.forget_scan();
            }
            volume.set_title(title)?;
            Ok(volume.clone())
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        volume: &StoredVolume,
        work: impl FnOnce(&StoredVolume) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let volume = volume.clone();
        self.mounter.in_volumes(move |_| work(&volume)).await
    }

    fn tended<T>(&self, id: &str, with: impl FnOnce(&mut Tended) -> T) -> T {
        with(self.by_id.lock().entry(id.to_owned()).or_default())
    }

    /// The live service that has this volume.
    fn service_of(&self, volume: &StoredVolume) -> Option<Arc<Action>> {
        self.mounter.published_volume(volume)?;
        self.actions.registry().get_as(&volume.marker.namespace, &volume.marker.service).ok()
    }

    fn spec_of(&self, volume: &StoredVolume) -> Result<Arc<ActionSpec>, Error> {
        let undeployed =
            || Error::Other("no service uses this volume: deploy one with --volume, or delete the volume".to_owned());
        Ok(self.actions.catalog().spec(&self.service_of(volume).ok_or_else(undeployed)?))
    }

    fn size_mb(&self, volume: &StoredVolume) -> u64 {
        self.mounter.published_volume(volume).map_or(0, |it| it.size_mb)
    }

    fn published_term(&self, volume: &StoredVolume) -> Option<Term> {
        Some(self.mounter.published_volume(volume)?.place?.term())
    }

    fn is_primary(&self, volume: &StoredVolume) -> bool {
        volume.title.is_primary_at(self.context.id())
            && self.published_term(volume).is_none_or(|it| it <= volume.title.term)
    }

    /// Of how many of this node's volumes each peer has the copy.
    fn copies_by_peer(&self) -> BTreeMap<NodeId, usize> {
        let mut copies = BTreeMap::new();
        for folder in self.index().all() {
            let title = &folder.volume.title;
            if let Some(copy) = title.copy.as_ref().filter(|_| title.role == Role::Primary) {
                *copies.entry(copy.node.clone()).or_default() += 1;
            }
        }
        copies
    }

    fn check_primary(&self, volume: &StoredVolume) -> Result<(), Objection> {
        if self.is_primary(volume) { Ok(()) } else { Err(Objection::KnowsLaterTerm) }
    }

    /// Files that were set aside can be read too.
    fn check_readable(&self, volume: &StoredVolume) -> Result<(), Objection> {
        if volume.title.role == Role::Superseded { Ok(()) } else { self.check_primary(volume) }
    }

    async fn publish(&self, volume: &StoredVolume) -> Result<(), Error> {
        Ok(self.actions.relocate(service_id(volume), place_of(volume)).await?)
    }

    fn view_of(&self, volume: &StoredVolume, has_files: bool) -> VolumeView {
        let own = self.context.id().to_string();
        let last = volume.title.copy.as_ref().map(|copy| {
            let confirmed_ms = self.tended(&volume.id, |it| it.copied.as_ref()?.confirmed_ms(copy));
            let as_of_ms = confirmed_ms.max(self.complete_ms(volume)).max(Some(copy.as_of_ms));
            let is_complete =
                self.is_primary(volume) && self.mounter.seals.get(&volume.id).is_some_and(|it| it.is_complete());
            CopyView { node: copy.node.to_string(), as_of_ms, is_complete }
        });
        let problem = match has_files {
            true => self.tended(&volume.id, |it| it.failures.first().map(|failure| failure.problem.clone())),
            false => Some(format!("node {own} has lost the folder with its files")),
        };
        let snapshot_bytes = self.index().get(&volume.id).map(|folder| folder.snapshots.bytes).filter(|it| *it > 0);
        let mut place = place_of(volume);
        let (state, copy) = match volume.title.role {
            Role::Primary | Role::Given | Role::Copy if !has_files => (State::Away, None),
            _ if self.is_primary(volume) => (State::Present, last),
            Role::Primary => (State::Away, Some(CopyView { node: own, as_of_ms: None, is_complete: false })),
            Role::Given | Role::Copy => (State::Away, last.map(|copy| CopyView { node: own, ..copy })),
            Role::Superseded => {
                place.node = own;
                (State::Superseded, None)
            }
        };
        VolumeView {
            namespace: volume.marker.namespace.clone(),
            service: volume.marker.service.clone(),
            paths: volume.marker.paths.clone(),
            used_mb: self.mounter.volume_used_mb(&volume.id),
            size_mb: self.service_of(volume).and_then(|service| service.volume()).map(|it| it.size_mb),
            snapshots_mb: snapshot_bytes.map(|bytes| bytes.div_ceil(1 << 20)),
            problem,
            place,
            state,
            copy,
        }
    }
}

impl VolumeKey {
    fn of(volume: &StoredVolume) -> Self {
        Self { namespace: volume.marker.namespace.clone(), id: volume.id.clone() }
    }
}

fn service_id(volume: &StoredVolume) -> ActionId {
    ActionId::new(&volume.marker.namespace, &volume.marker.service)
}

fn place_of(volume: &StoredVolume) -> Place {
    Place::new(volume.id.clone(), &volume.title.term)
}

fn new_id() -> String {
    Uuid::new_v4().simple().to_string()
}

fn too_many() -> io::Error {
    io::Error::other(format!("the namespace has {MOST_OF_A_NAMESPACE} volumes here: delete unused ones"))
}

fn busy<E>(_: E) -> Error {
    Error::Other("other work on the volume does not end: see its node's log".to_owned())
}
