//! What an agent leaves in the folder of a service that is ready, and how the next one takes that service over.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use bollard::query_parameters::LogsOptionsBuilder;
use embermesh_core::ContainerId;
use serde::{Deserialize, Serialize};

use super::lines::{Output, read_lines};
use super::outbound::no_network;
use super::terms::Terms;
use super::{Container, exec};
use crate::docker::adoption::Leftover;
use crate::docker::api::QUERY_TIMEOUT;
use crate::docker::engine::Shared;
use crate::folder::{Folder, WARDEN_SOCKET};
use crate::service::server::{Reached, Server};
use crate::{ContainerSpec, EngineError, MOST_EPOCHS};

/// An agent adopts only services of its own version. It covers the record and the warden's protocol.
const VERSION: u32 = 2;
/// Docker's log is read from so long before the absence began, since the last agent may have lagged.
const OVERLAP_MS: u64 = 1000;
const MOST_MISSED_LINES: &str = "1000";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::docker) struct Record {
    version: u32,
    /// Under its last agent.
    pub(in crate::docker) id: String,
    /// Of its latest agents.
    pub(in crate::docker) epochs: Vec<u64>,
    /// [`Terms`] as JSON.
    terms: String,
    server: Reached,
}

impl Record {
    /// Blocks.
    pub(in crate::docker) fn read(folder: &Folder) -> Option<Self> {
        serde_json::from_slice(&fs::read(file_in(folder)).ok()?).ok().filter(|it: &Self| it.version == VERSION)
    }

    pub(in crate::docker) fn lacks_guards(&self) -> bool {
        Terms::parse(&self.terms).is_some_and(|terms| terms.lack_guards())
    }
}

fn file_in(folder: &Folder) -> PathBuf {
    folder.path().join("record")
}

impl Container {
    /// `terms` are those of its start, and `epochs` those of its earlier agents.
    pub(super) async fn leave_record(&self, terms: String, mut epochs: Vec<u64>) {
        let Some(server) = self.server.as_ref().and_then(Server::reached) else { return };
        epochs.extend(self.id.parse::<ContainerId>().map(|id| id.epoch.0));
        epochs.drain(..epochs.len().saturating_sub(MOST_EPOCHS));
        let record = Record { version: VERSION, id: self.id.to_string(), epochs, terms, server };
        let json = serde_json::to_vec(&record).unwrap_or_default();
        if let Err(error) = tokio::fs::write(file_in(&self.folder), json).await {
            tracing::warn!(container = %self.id, %error, "a container will end with this agent");
        }
    }

    /// A server that has been told to stop must not serve again.
    pub(super) async fn withdraw_record(&self) {
        tokio::fs::remove_file(file_in(&self.folder)).await.ok();
    }

    /// The container stays paused.
    pub(super) async fn take_over_service(
        self: &Arc<Self>,
        engine: &Arc<Shared>,
        spec: &ContainerSpec,
        leftover: &Leftover,
    ) -> Result<(), EngineError> {
        let refused = |why: &str| EngineError::Refused(why.to_owned());
        let (server, service) = self.server.as_ref().zip(spec.service.as_ref()).ok_or_else(EngineError::no_service)?;
        let record = leftover.record.clone().filter(|_| leftover.found.paused);
        let record = record.ok_or_else(|| refused("it was starting or stopping, or is of another version"))?;
        if !Terms::parse(&record.terms).is_some_and(|stored| stored.fit(&self.terms)) {
            return Err(refused("settings that it was started with have changed, such as its network's rules"));
        }
        let resume = |docker_id: &str| -> Output {
            tokio::spawn(end_commands(engine.clone(), docker_id.to_owned(), record.id.clone()));
            let since =
                (leftover.alone_since_ms.unwrap_or(0).saturating_sub(OVERLAP_MS) / 1000).try_into().unwrap_or(0);
            let logs = LogsOptionsBuilder::new().follow(true).stdout(true).stderr(true);
            Box::pin(engine.api.docker().logs(docker_id, Some(logs.since(since).tail(MOST_MISSED_LINES).build())))
        };
        if let Some(stack) = &self.stack {
            self.take_over_members(engine, stack, spec, resume).await?;
            server.adopt(record.server, None);
        } else if self.warden_id.get().is_some() {
            let awaits_warden = self.listen(WARDEN_SOCKET).await.map_err(no_network)?;
            server
                .adopt(record.server, Some(self.open_door(awaits_warden, record.server.port(), spec, service).await?));
            tokio::spawn(read_lines(engine.api.clone(), self.clone(), resume(&leftover.docker_id)));
        } else {
            return Err(refused("its network has ended"));
        }
        self.leave_record(record.terms, record.epochs).await;
        Ok(())
    }

    pub(super) async fn find_warden(&self, engine: &Shared) {
        if let Some(id) = engine.api.inspect(&engine.owner.warden_name(&self.label)).await.ok().and_then(|it| it.id) {
            self.warden_id.get_or_init(|| id);
        }
    }
}

/// The callers of the commands that began under an earlier id have gone.
pub(super) async fn end_commands(
    engine: Arc<Shared>,
    container: String,
    earlier_id: String,
) -> Result<(), EngineError> {
    for exec in engine.api.inspect(&container).await?.exec_ids.unwrap_or_default() {
        let state = engine.api.within(QUERY_TIMEOUT, engine.api.docker().inspect_exec(&exec)).await?;
        if state.running == Some(true) {
            exec::hang_up(&engine, &container, &exec::marks_of(&earlier_id), state.pid).await?;
        }
    }
    Ok(())
}
