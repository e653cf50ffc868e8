//! Lets the members that a deployment need not restart run on in the container of the new revision, the *heir*.
//!
//! ```text
//! stop: the other members end, the rest is frozen ─ remove: it becomes an estate ─ snapshot ─ start: the heir takes it, and thaws it
//! ```
//!
//! An estate has the anchor, the network and the folder too. Only members that lose nothing in a kill become part of it. So the
//! snapshot has all their data, and whoever else wants the volume simply removes the estate.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Created, Member, Stack, durability, mounts, volume_of};
use crate::docker::container::Container;
use crate::docker::container::lines::Output;
use crate::docker::container::record::end_commands;
use crate::docker::engine::Shared;
use crate::docker::stacks::Cgroup;
use crate::folder::Folder;
use crate::network::gateway::{Addresses, Gateway};
use crate::service::{Heir, RUN_ON};
use crate::{ContainerSpec, EngineError};

/// No memory is charged for an estate. Its heir comes as soon as the snapshot is made, or not at all.
const LONGEST_WAIT: Duration = Duration::from_secs(120);

/// The stacks that wait for their heirs, by the ids of their volumes. Locked before the table.
#[derive(Default)]
pub(in crate::docker) struct Estates(Mutex<HashMap<String, Arc<Container>>>);

/// What a stack's container knows about the one that follows it.
pub(super) struct Will {
    volume: String,
    /// Of the settings that all members have in common. The heir needs the same.
    settings: blake3::Hash,
    heir: OnceLock<Heir>,
    /// Set once these are frozen, and all others have ended.
    survivors: OnceLock<BTreeSet<String>>,
}

/// What a container has from the one before it.
pub(super) struct Inheritance {
    earlier_id: String,
    pub(super) gateway: Arc<Gateway>,
    /// Also those of the members that have ended.
    pub(super) addresses: Addresses,
    pub(super) members: BTreeMap<String, Created>,
}

impl Will {
    pub(super) fn of(spec: &ContainerSpec) -> Self {
        let variables = spec.service.iter().flat_map(|service| &service.env);
        // Those of OpenWhisk name the version and the time of the start.
        let variables = Vec::from_iter(variables.filter(|(name, _)| !name.starts_with("__OW_")));
        let settings = format!("{:?}", (variables, spec.memory_mb, &spec.rule, spec.guards));
        Self {
            volume: volume_of(spec).map(|volume| volume.id.clone()).unwrap_or_default(),
            settings: blake3::hash(settings.as_bytes()),
            heir: OnceLock::new(),
            survivors: OnceLock::new(),
        }
    }

    pub(super) fn has_survivors(&self) -> bool {
        self.survivors.get().is_some()
    }

    fn names(&self, revision: &str) -> bool {
        self.heir.get().is_some_and(|heir| heir.revision == revision)
    }
}

impl Estates {
    pub(in crate::docker) fn folder_for(&self, spec: &ContainerSpec) -> Option<Folder> {
        Some(self.0.lock().get(&volume_of(spec).ok()?.id)?.folder.clone())
    }

    pub(in crate::docker) fn waits_for(&self, volume: &str, revision: &str) -> bool {
        self.0.lock().get(volume).and_then(|estate| estate.stack.as_ref()).is_some_and(|it| it.will.names(revision))
    }
}

impl Shared {
    /// Puts the container into the table if it is the heir of an estate.
    pub(in crate::docker) fn inherit(&self, spec: &ContainerSpec) -> Result<Option<Arc<Container>>, EngineError> {
        let Ok(volume) = volume_of(spec) else { return Ok(None) };
        let mut estates = self.estates.0.lock();
        let Some(heir) = estates.get(&volume.id).and_then(|estate| estate.heir(spec, self)) else { return Ok(None) };
        let heir = self.table.insert(&spec.id, heir)?;
        estates.remove(&volume.id);
        Ok(Some(heir))
    }

    pub(in crate::docker) fn is_in_table_or_estate(&self, label: &str) -> bool {
        let estates = self.estates.0.lock();
        estates.values().any(|estate| *estate.label == *label) || self.find_labelled(label).is_some()
    }

    pub(in crate::docker) async fn remove_estate(&self, volume: &str) {
        let estate = self.estates.0.lock().remove(volume);
        if let Some(estate) = estate {
            estate.delete_estate(self).await;
        }
    }
}

impl Stack {
    pub(super) fn inherits(&self, member: &str) -> bool {
        self.inheritance.as_ref().is_some_and(|it| it.members.contains_key(member))
    }

    /// The members that are left to the heir, if there is one. Blocks.
    pub(super) fn choose_survivors(&self) -> BTreeSet<String> {
        let Some((heir, members)) = self.will.heir.get().zip(self.members.get()) else { return BTreeSet::new() };
        let can_stay = |name: &str| {
            let mounts = mounts::mounts_of(name, &self.model.members[name], &members[name].image);
            let process = format!("/proc/{}", members[name].pid.load(Ordering::Relaxed));
            mounts.values().all(|mount| mount.kept.is_none()) || durability::survives_kill(process.as_ref())
        };
        let candidates = BTreeSet::from_iter(heir.unchanged.iter().map(String::as_str).filter(|name| can_stay(name)));
        self.statuses.borrow().survivors(&self.model, &heir.unchanged, |name| candidates.contains(name))
    }
}

impl Container {
    pub(in crate::docker) fn name_heir(&self, heir: Heir) {
        if let Some(stack) = &self.stack {
            stack.will.heir.get_or_init(|| heir);
        }
    }

    /// Its inherited members must stay frozen then, since they could turn a path that was checked into a link.
    pub(in crate::docker::container) fn is_preparing_inheritance(&self) -> bool {
        self.stack.as_ref().is_some_and(|stack| stack.inheritance.is_some()) && !self.serving.load(Ordering::Acquire)
    }

    /// All other members have been stopped.
    pub(super) async fn freeze_survivors(
        self: &Arc<Self>,
        engine: &Shared,
        stack: &Stack,
        survivors: BTreeSet<String>,
    ) -> bool {
        self.lift_allowance();
        let is_frozen = self.pause(engine).await.is_ok() && self.freezer.get().is_some_and(|it| it.is_frozen());
        is_frozen && stack.will.survivors.set(survivors).is_ok()
    }

    /// Turns it into an estate, in place of its deletion. Returns false if it has nothing to leave.
    pub(in crate::docker::container) async fn bequeath(self: &Arc<Self>, engine: &Arc<Shared>) -> bool {
        let Some(stack) = self.stack.as_ref().filter(|_| !self.has_ended()) else { return false };
        let Some(survivors) = stack.will.survivors.get() else { return false };
        self.end("it was removed");
        let remove = async |(name, member): (&str, &Member)| {
            tokio::fs::remove_file(self.hosts_folder().join(name)).await.ok();
            engine.api.remove(&member.docker_id).await
        };
        let others = stack.members().filter(|(name, _)| !survivors.contains(*name));
        if try_join_all(Vec::from_iter(others.map(remove))).await.is_err() {
            return false;
        }
        engine.estates.0.lock().insert(stack.will.volume.clone(), self.clone());
        engine.table.remove(&self.id);
        let (engine, id) = (engine.clone(), self.id.clone());
        tokio::spawn(async move {
            sleep(LONGEST_WAIT).await;
            let unclaimed = engine.estates.0.lock().extract_if(|_, estate| estate.id == id).next();
            if let Some((_, estate)) = unclaimed {
                estate.delete_estate(&engine).await;
            }
        });
        true
    }

    async fn delete_estate(&self, engine: &Shared) {
        if let Err(error) = self.delete(engine).await {
            // The monitor removes what it does not know.
            tracing::warn!(container = %self.id, %error, "the members that waited for a trial could not be removed yet");
        }
    }

    /// `None` unless this estate waits for that container.
    fn heir(&self, spec: &ContainerSpec, engine: &Shared) -> Option<Self> {
        let earlier = self.stack.as_ref()?;
        let survivors = earlier.will.survivors.get()?;
        let members = earlier.members().filter(|(name, _)| survivors.contains(*name));
        let inheritance = Inheritance {
            earlier_id: self.id.to_string(),
            gateway: earlier.members().next()?.1.station.gateway.clone(),
            addresses: earlier.addresses.get()?.clone(),
            members: members.map(|(name, it)| (name.to_owned(), (it.docker_id.clone(), it.image.clone()))).collect(),
        };
        let stack = Stack { inheritance: Some(inheritance), ..Stack::of(spec, || Cgroup::clone(&earlier.cgroup))? };
        let fits = earlier.will.names(&spec.revision) && earlier.will.settings == stack.will.settings;
        (fits && spec.one_off().is_none()).then(|| Self {
            label: self.label.clone(),
            docker_id: self.docker_id.clone(),
            stack: Some(Arc::new(stack)),
            ..Self::new(spec, self.folder.clone(), engine)
        })
    }

    /// Thaws the members that it has inherited, and returns their outputs.
    pub(super) async fn wake_inherited(
        &self,
        engine: &Arc<Shared>,
        stack: &Stack,
    ) -> Result<BTreeMap<String, Output>, EngineError> {
        let mut outputs = BTreeMap::new();
        let Some(Inheritance { earlier_id, members, .. }) = &stack.inheritance else { return Ok(outputs) };
        for (name, (id, _)) in members {
            let output = engine.api.attach(id).await?.output;
            // One that has ended meanwhile starts as a new one does.
            if engine.api.inspect(id).await?.state.is_some_and(|state| state.running == Some(true)) {
                outputs.insert(name.clone(), output);
            }
            tokio::spawn(end_commands(engine.clone(), id.clone(), earlier_id.clone()));
        }
        if let Some(freezer) = self.freezer.get().filter(|_| !self.lacks_lease()) {
            freezer.set(false).await?;
        }
        if !outputs.is_empty() {
            stack.tell(&format!("{RUN_ON}{}", Vec::from_iter(outputs.keys().map(String::as_str)).join(", ")));
        }
        Ok(outputs)
    }
}
