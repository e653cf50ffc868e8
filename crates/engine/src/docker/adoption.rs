//! Containers of earlier incarnations of this agent. Startup adopts or discards them, and shutdown hands them over.
//!
//! An adopted container keeps its labels and its folder, which carry its original id (`label`). A file beside the
//! folders lists the containers that were idle at shutdown. That file is valid for the next startup only.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bollard::models::ContainerSummary;
use embermesh_host::data_dir::write_durably;

use super::container::record::Record;
use super::engine::Shared;
use super::keeper::{self, Absence};
use super::labels::{self, OUTBOUND, VOLUME};
use super::meter::Meter;
use super::stacks::Cgroup;
use crate::memory::{Charge, Held};
use crate::{ContainerSpec, EngineError, Found};

/// The labels of containers that were idle at a clean stop, one a line.
const IDLE: &str = "idle-at-last-stop";

/// A container of an earlier incarnation.
#[derive(Debug, Clone)]
pub(super) struct Leftover {
    /// What the node is told about it.
    pub(super) found: Found,
    pub(super) label: String,
    /// What a service that can be adopted has.
    pub(super) record: Option<Record>,
    /// Only a service has one.
    pub(super) stop_timeout: Option<Duration>,
    /// Its lease is over, so another node may run the service.
    has_lapsed: bool,
    pub(super) volume: Option<String>,
    pub(super) alone_since_ms: Option<u64>,
    pub(super) docker_id: String,
    pub(super) stack: Option<Cgroup>,
    /// What a paused container holds.
    pub(super) held: Option<Held>,
    /// A clean shutdown recorded the container as idle.
    pub(super) idle: bool,
    outbound: Option<String>,
}

impl Shared {
    /// Lists the containers that could be adopted. Removes those that have exited or serve no action.
    pub(super) async fn list_leftovers(&self, absence: &Absence) -> Result<Vec<Leftover>, EngineError> {
        let record = fs::read_to_string(self.config.root.join(IDLE)).unwrap_or_default();
        let idle: BTreeSet<String> = record.lines().map(str::to_owned).collect();
        let (mut leftovers, mut useless) = (Vec::new(), Vec::new());
        for listed in self.api.list(&self.owner.filter()).await? {
            let Some(label) = self.owner.own_id(&listed) else { continue };
            match self.read_leftover(&listed, label, &idle, absence).await {
                Some(leftover) => leftovers.push(leftover),
                None => useless.extend(listed.id),
            }
        }
        if !useless.is_empty() {
            tracing::info!(containers = useless.len(), "removing exited containers of earlier agent runs");
        }
        if let Err(error) = super::engine::remove_all(&self.api, useless.into_iter()).await {
            // The monitor's next listing removes unknown containers.
            tracing::warn!(%error, "exited containers of earlier agent runs could not be removed yet");
        }
        Ok(leftovers)
    }

    /// What the container holds, and its limit in MB.
    async fn measure(&self, docker_id: &str, stack: Option<&Cgroup>) -> Option<(Held, u64)> {
        let inspected = self.api.inspect(docker_id).await.ok()?;
        let limit_mb = u64::try_from(inspected.host_config?.memory? >> 20).ok().filter(|mb| *mb > 0)?;
        let mut meter = Meter::of(&inspected.state?, docker_id)?;
        if let Some(stack) = stack {
            meter = meter.of_stack(stack.placement())?;
        }
        Some((meter.held(&[])?, limit_mb))
    }

    async fn read_leftover(
        &self,
        listed: &ContainerSummary,
        label: String,
        idle: &BTreeSet<String>,
        absence: &Absence,
    ) -> Option<Leftover> {
        let paused = keeper::is_paused(listed)?;
        let stack = Cgroup::among(listed.labels.as_ref());
        let bound = || serde_json::from_slice(&fs::read(self.folder(&label).ok()?.binding()).ok()?).ok();
        let (action, revision) = bound().or_else(|| self.owner.serves(listed))?;
        let (namespace, action) = action.split_once('/')?;
        let docker_id = listed.id.clone()?;
        let record = Record::read(&self.folder(&label).ok()?);
        let measured = if paused { self.measure(&docker_id, stack.as_ref()).await } else { None };
        let found = Found {
            id: record.as_ref().map_or(&label, |record| &record.id).clone(),
            namespace: namespace.to_owned(),
            action: action.to_owned(),
            revision,
            paused,
            was_running: absence.was_running.contains(&docker_id),
            epochs: record.as_ref().map(|record| record.epochs.clone()).unwrap_or_default(),
            charge_mb: measured.map(|(held, limit_mb)| Charge::new(held, limit_mb).mb),
            swap_mb: measured.map_or(0, |(held, _)| held.swap_mb()),
            lacks_guards: record.as_ref().is_some_and(Record::lacks_guards),
        };
        Some(Leftover {
            found,
            has_lapsed: absence.lapsed.contains(&docker_id),
            docker_id,
            stack,
            record,
            stop_timeout: labels::stop_timeout(listed),
            volume: listed.labels.as_ref()?.get(VOLUME).cloned(),
            alone_since_ms: absence.began_ms(),
            held: measured.map(|(held, _)| held),
            idle: idle.contains(&label),
            outbound: listed.labels.as_ref()?.get(OUTBOUND).cloned(),
            label,
        })
    }

    pub(super) async fn adopt(self: &Arc<Self>, found: &Found, spec: &ContainerSpec) -> Result<u32, EngineError> {
        // The container enters the table here. If adoption fails, it is removed like any other container.
        let (container, leftover) = self.insert_leftover(spec, &found.id)?;
        if leftover.outbound != labels::outbound(spec) && !found.lacks_guards {
            return Err(EngineError::Refused(
                "docker.outbound or its network's rules have changed since its start".into(),
            ));
        }
        let adopted = container.adopt(self, spec, &leftover).await;
        match adopted {
            Ok(_) => container.enforce_allowance(self, spec),
            Err(_) => self.stop_if_service(&leftover).await,
        }
        adopted
    }

    async fn stop_if_service(&self, leftover: &Leftover) {
        let Some(stop_timeout) = leftover.stop_timeout.filter(|_| !leftover.has_lapsed) else { return };
        let stopped = match &leftover.stack {
            Some(stack) => stack.stop_members(&self.api).await,
            None => keeper::stop_service(&self.api, &leftover.docker_id, stop_timeout).await,
        };
        if let Err(error) = stopped {
            tracing::warn!(was = leftover.found.id, %error, "a service of an earlier agent run is killed");
        }
    }

    pub(super) async fn discard(&self, found: &Found) -> Result<(), EngineError> {
        let leftover = self.leftovers.lock().iter().find(|leftover| leftover.found.id == found.id).cloned();
        let leftover = leftover.ok_or_else(|| EngineError::Unknown(found.id.clone()))?;
        self.stop_if_service(&leftover).await;
        if let Some(stack) = &leftover.stack {
            stack.remove(&self.api).await.ok();
        }
        let removed = self.remove_unknown(&leftover.label, &leftover.docker_id).await;
        // Only now may the monitor take it for unknown. If the removal has failed, its next listing retries.
        self.leftovers.lock().retain(|other| other.label != leftover.label);
        removed
    }

    /// Removes a container that is not in the table, and then its folder.
    pub(super) async fn remove_unknown(&self, label: &str, docker_id: &str) -> Result<(), EngineError> {
        let folder = self.folder(label)?;
        let _permit = self.removals.acquire().await;
        self.api.remove(docker_id).await?;
        folder.remove().await.map_err(EngineError::Indeterminate)
    }

    /// Leaves all containers in place and records which are idle.
    pub(super) fn hand_over(&self, idle: &[String]) {
        let all = self.table.close();
        for container in &all {
            container.disconnect();
            container.lift_allowance();
        }
        let idle: Vec<&str> =
            all.iter().filter(|c| idle.iter().any(|id| **id == *c.id)).map(|c| c.label.as_ref()).collect();
        let record = self.config.root.join(IDLE);
        if let Err(error) = write_durably(&record, idle.join("\n").as_bytes()) {
            let path = record.display();
            tracing::warn!(%path, %error, "the list of idle containers can't be written: containers of custom images will not be adopted");
        }
    }

    /// Deletes the idle record, which the next run would make stale. A record that can't be deleted is ignored.
    pub(super) fn forget_idle_record(&self) {
        let record = self.config.root.join(IDLE);
        if fs::remove_file(&record).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            self.leftovers.lock().iter_mut().for_each(|leftover| leftover.idle = false);
        }
    }
}
