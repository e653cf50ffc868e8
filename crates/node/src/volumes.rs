//! This node's volumes, and its copies of those of peers. The core's `volume` module decides; the titles on the disk are its state.
//!
//! | module | job |
//! | --- | --- |
//! | `duties` | what each folder needs from time to time |
//! | `restart` | whether a folder is still the newest |
//! | `snapshot`, `sending`, `receiving` | the files of one moment, and their way to a peer |
//! | `moving`, `evacuation`, `offers` | giving one volume away, all of them, and one for want of memory |
//! | `tars` | saves and fills |
//! | `link` | the calls between nodes |
//!
//! Locks are taken in this order: a volume's `job`, its turn among the containers, its `session`.

mod duties;
pub(crate) mod evacuation;
pub(crate) mod link;
mod moving;
mod offers;
mod receiving;
mod restart;
mod sending;
mod snapshot;
mod tars;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::volume::pace::Pace;
use embermesh_core::volume::{Duty, Objection, Role, Term, Title};
use embermesh_core::{ActionId, ActionSpec, NodeId};
use embermesh_store::volumes::{Marker, Scan, Spool, StoredVolume, TarWriter};
use embermesh_types::volume::{CopyView, Place, State, VolumeView};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use crate::actions::registry::entity::Action;
use crate::actions::{ActionError, Actions};
use crate::containers::Containers;
use crate::containers::volumes::EXIT_PATIENCE;
use crate::context::Context;
use crate::peers::membership::Membership;

const MOST_OF_A_NAMESPACE: usize = 1_000;
/// Bounds the waits that grow with a volume's size.
pub(crate) const LONGEST_JOB: Duration = Duration::from_secs(3_600);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Volumes {
    by_id: Mutex<BTreeMap<String, Tended>>,
    last_views: Mutex<Vec<VolumeView>>,
    evacuations: Mutex<evacuation::Evacuations>,
    /// Held while an offered volume moves.
    offering: Arc<AsyncMutex<()>>,
    changed: Notify,
    tars: Arc<Semaphore>,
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
    /// Held for a whole copy, move, save, fill or deletion.
    job: Arc<AsyncMutex<()>>,
    /// Also held for each change of the title.
    session: Arc<AsyncMutex<Option<Session>>>,
    pace: Pace,
    /// The last duty, and when it may be repeated. Copies have their `pace`.
    rest: Option<(Duty, Instant)>,
    problem: Option<String>,
    /// Its service does not start at the heir, so this node takes it back although it drains.
    is_returning: bool,
}

/// A transfer that takes several calls.
struct Session {
    number: u64,
    used_at: Instant,
    transfer: Transfer,
}

enum Transfer {
    Copy { term: Term, present: Scan, spool: Spool },
    Save { writer: Box<TarWriter>, offset: u64, _place: OwnedSemaphorePermit },
    Fill { upload: Spool, _place: OwnedSemaphorePermit },
}

impl Volumes {
    pub(crate) fn new(
        actions: Arc<Actions>,
        containers: Arc<Containers>,
        membership: Arc<Membership>,
        context: Arc<Context>,
    ) -> Self {
        Self {
            by_id: Mutex::default(),
            last_views: Mutex::default(),
            evacuations: Mutex::default(),
            offering: Arc::default(),
            changed: Notify::new(),
            tars: Arc::new(Semaphore::new(tars::AT_ONCE)),
            creating: Arc::default(),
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
                None if others.len() >= MOST_OF_A_NAMESPACE => Err(io::Error::other(format!(
                    "the namespace has {MOST_OF_A_NAMESPACE} volumes here: delete unused ones"
                ))),
                None => StoredVolume::create(root, new_id(), marker, title),
            }
        };
        Ok(place_of(&self.containers.in_volumes(create).await?))
    }

    /// Each folder here, as if no other node had one of its volume.
    pub(crate) async fn list(&self, namespace: &str) -> io::Result<embermesh_types::volume::Volumes> {
        let mut list = embermesh_types::volume::Volumes::default();
        for volume in self.all().await? {
            match volume {
                Ok(volume) if volume.marker.namespace == namespace => list.volumes.push(self.view_of(&volume)),
                Ok(_) => {}
                Err(error) => list.errors.push(format!("node {} can't read {error}", self.context.id())),
            }
        }
        Ok(list)
    }

    /// Those that are no mere copies, as of some seconds ago.
    pub(crate) fn last_views(&self) -> Vec<VolumeView> {
        self.last_views.lock().clone()
    }

    /// Fails while its service exists.
    async fn delete(&self, key: &VolumeKey) -> Result<(), Error> {
        let (volume, _job) = self.begin_job(key).await?;
        let check_unused = || match self.service_of(&volume) {
            Some(service) => {
                Err(Error::Other(format!("its service exists: run `embermesh action delete {}` first", service.name)))
            }
            None => Ok(()),
        };
        check_unused()?;
        let _fence = self.containers.fence_volume(&volume, EXIT_PATIENCE).await?;
        check_unused()?;
        self.edit(key, |volume, session| {
            *session = None;
            Ok(volume.clone().delete()?)
        })
        .await
    }

    async fn all(&self) -> io::Result<Vec<io::Result<StoredVolume>>> {
        if !self.containers.volumes_folder().try_exists()? {
            return Ok(Vec::new());
        }
        timeout(LIST_TIMEOUT, self.containers.in_volumes(StoredVolume::all)).await?
    }

    async fn open(&self, key: &VolumeKey) -> io::Result<StoredVolume> {
        self.containers.open_volume(&key.namespace, &key.id).await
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
        let session = self.tended(&key.id, |it| it.session.clone());
        let mut session = timeout(LONGEST_JOB, session.lock_owned()).await.map_err(busy)?;
        let VolumeKey { namespace, id } = key.clone();
        let edit = move |root: &Path| Ok(work(&mut StoredVolume::open_in(root, &namespace, &id)?, &mut session));
        self.containers.in_volumes(edit).await?
    }

    /// Makes the next title durable. The files are whole by then.
    async fn retitle(
        &self,
        key: &VolumeKey,
        next: impl FnOnce(&Title) -> Result<Title, Objection> + Send + 'static,
    ) -> Result<StoredVolume, Error> {
        let retitled = self.edit(key, |volume, session| {
            let title = next(&volume.title)?;
            if title.role == Role::Primary && volume.title.role != Role::Primary {
                *session = None;
                volume.apply_journal()?;
                volume.forget_scan();
            }
            volume.set_title(title)?;
            Ok(volume.clone())
        });
        retitled.await.inspect(|_| self.changed.notify_one())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        volume: &StoredVolume,
        work: impl FnOnce(&StoredVolume) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let volume = volume.clone();
        self.containers.in_volumes(move |_| work(&volume)).await
    }

    fn tended<T>(&self, id: &str, with: impl FnOnce(&mut Tended) -> T) -> T {
        with(self.by_id.lock().entry(id.to_owned()).or_default())
    }

    /// The live service that has this volume.
    fn service_of(&self, volume: &StoredVolume) -> Option<Arc<Action>> {
        self.containers.published_volume(volume)?;
        self.actions.registry().get_as(&volume.marker.namespace, &volume.marker.service).ok()
    }

    fn spec_of(&self, volume: &StoredVolume) -> Result<Arc<ActionSpec>, Error> {
        let undeployed =
            || Error::Other("no service uses this volume: deploy one with --volume, or delete the volume".to_owned());
        Ok(self.actions.catalog().spec(&self.service_of(volume).ok_or_else(undeployed)?))
    }

    fn published_term(&self, volume: &StoredVolume) -> Option<Term> {
        Some(self.containers.published_volume(volume)?.place?.term())
    }

    fn is_primary(&self, volume: &StoredVolume) -> bool {
        volume.title.is_primary_at(self.context.id())
            && self.published_term(volume).is_none_or(|it| it <= volume.title.term)
    }

    fn check_primary(&self, volume: &StoredVolume) -> Result<(), Objection> {
        if self.is_primary(volume) { Ok(()) } else { Err(Objection::KnowsLaterTerm) }
    }

    async fn publish(&self, volume: &StoredVolume) -> Result<(), Error> {
        Ok(self.actions.relocate(service_id(volume), place_of(volume)).await?)
    }

    fn view_of(&self, volume: &StoredVolume) -> VolumeView {
        let own = self.context.id().to_string();
        let last =
            volume.title.copy.as_ref().map(|it| CopyView { node: it.node.to_string(), as_of_ms: Some(it.as_of_ms) });
        let mut place = place_of(volume);
        let (state, copy) = match volume.title.role {
            _ if self.is_primary(volume) => (State::Present, last),
            Role::Primary => (State::Away, Some(CopyView { node: own, as_of_ms: None })),
            Role::Given | Role::Copy => (State::Away, last.map(|copy| CopyView { node: own, ..copy })),
            Role::Superseded => {
                place.node = own;
                (State::Superseded, None)
            }
        };
        VolumeView {
            namespace: volume.marker.namespace.clone(),
            service: volume.marker.service.clone(),
            used_mb: self.containers.volume_used_mb(&volume.id),
            size_mb: self.service_of(volume).and_then(|service| service.volume()).map(|it| it.size_mb),
            problem: self.tended(&volume.id, |it| it.problem.clone()),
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

impl Session {
    /// Ends the last one. Returns the number.
    fn begin(open: &mut Option<Self>, transfer: Transfer) -> u64 {
        open.insert(Self { number: Uuid::new_v4().as_u64_pair().1, used_at: Instant::now(), transfer }).number
    }

    fn find(open: &mut Option<Self>, number: u64) -> Option<&mut Transfer> {
        let session = open.as_mut().filter(|session| session.number == number)?;
        session.used_at = Instant::now();
        Some(&mut session.transfer)
    }

    fn end(open: &mut Option<Self>, number: u64) -> Option<Transfer> {
        open.take_if(|session| session.number == number).map(|session| session.transfer)
    }

    /// A primary may scan for long between two calls.
    fn is_abandoned(&self) -> bool {
        self.used_at.elapsed() > if matches!(self.transfer, Transfer::Copy { .. }) { LONGEST_JOB } else { tars::IDLE }
    }

    fn lost() -> Error {
        Error::Other("the transfer was broken off by another one, or by a restart: begin it again".to_owned())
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

fn busy<E>(_: E) -> Error {
    Error::Other("other work on the volume does not end: see its node's log".to_owned())
}
