//! Brings an action's code to its containers, and keeps what the engine has unpacked or loaded in step with the registry.

mod bundles;
mod upkeep;

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ActionId;
use embermesh_core::input::StartFailure;
use embermesh_engine::archives::{Archive, ArchiveError, Archives, CodeFolder, Packed, Unpacked};
use embermesh_engine::{ContainerSpec, Engine, EngineError};
use embermesh_types::action::Kind;
use tokio::time::timeout;

use super::start::Failure;
use super::table::ContainerTable;
use super::trials::Trials;
use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::code::Unavailable;
use crate::context::Context;

/// How long a start waits for code from peers, while it holds up others. The download goes on for the next one.
const FETCH_CODE: Duration = Duration::from_secs(20);

/// Fetches code and images, and has the engine unpack or load them.
pub(crate) struct CodeLoader {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) table: Arc<ContainerTable>,
    pub(super) trials: Arc<Trials>,
    pub(super) actions: Arc<Actions>,
    pub(super) context: Arc<Context>,
}

impl CodeLoader {
    /// Fetches and unpacks what a service's start needs, while its old container still serves. The result keeps the code here.
    pub(crate) async fn fetch_ahead(&self, trial: &ActionId, entry: &Action) -> Result<Option<Arc<Archive>>, Failure> {
        self.loaded_image(entry).await?;
        self.bundles_of_stack(entry).await?;
        if let Some(images) = self.engine.images() {
            let revision = self.actions.registry().revision_label(entry);
            for name in Vec::from_iter(entry.named_images()) {
                let pulled = images.pull_image(name, [&entry.namespace, &entry.name, &revision]).await;
                pulled.map_err(|error| (StartFailure::Engine, error.to_string()))?;
            }
        }
        let Some(packed) = archive_of(entry) else { return self.unpacked_bundle(entry).await };
        let file = self.code_file(trial, &packed.hash).await?;
        let Some(archives) = self.archives() else { return Ok(None) };
        // Otherwise the container unpacks its own.
        Ok(archives.zip(&packed, async { Some(file) }).await.ok())
    }

    pub(super) async fn code_of(&self, action: &ActionId, entry: &Action) -> Result<Option<Vec<u8>>, Failure> {
        let Some(hash) = entry.code().map(|code| &code.hash) else { return Ok(None) };
        let code = timeout(FETCH_CODE, self.actions.code_files().read(self.code_file(action, hash).await?)).await;
        let code = code.unwrap_or_else(|_| Err(Unavailable::Disk(format!("reading it took more than {FETCH_CODE:?}"))));
        code.map(Some).map_err(|error| without_code(hash, &error))
    }

    /// Gives the container the node's copy of its archive while its interpreter starts. `None` if it has to unpack its own.
    pub(super) async fn unpack(
        &self,
        action: &ActionId,
        archive: &Packed,
        spec: &ContainerSpec,
    ) -> Result<Option<(Unpacked, Arc<Archive>)>, Failure> {
        let Some((archives, folder)) = self.archives().zip(self.code_folder(&spec.id)) else {
            return Ok(None);
        };
        let mut missing = None;
        let fill = async {
            let code =
                async { self.code_file(action, &archive.hash).await.map_err(|failure| missing = Some(failure)).ok() };
            let archive = archives.zip(archive, code).await?;
            Ok((folder.fill(&archive).await?, archive))
        };
        let (filled, prepared) = tokio::join!(fill, self.prepare(spec));
        let unpacked = prepared.map_err(|error| error.to_string()).and(missing.map_or(unless_stalled(filled), Err)?);
        Ok(unpacked
            .inspect_err(|error| tracing::info!(container = %spec.id, %error, "a container unpacks its own archive"))
            .ok())
    }

    async fn code_file(&self, action: &ActionId, hash: &str) -> Result<File, Failure> {
        let Ok(file) = timeout(FETCH_CODE, self.actions.code_files().ensure(hash)).await else {
            // Blocking calls fail after some such starts. A trial keeps trying here until its deadline.
            let failure = if self.trials.has(action) { StartFailure::Busy } else { StartFailure::Away };
            return Err((failure, format!("the code {hash} is still on its way to this node")));
        };
        file.map_err(|error| without_code(hash, &error))
    }

    pub(super) async fn prepare(&self, spec: &ContainerSpec) -> Result<(), EngineError> {
        self.engine.preparation().ok_or_else(|| EngineError::lacks("prepared containers"))?.prepare(spec).await
    }

    pub(super) fn code_folder(&self, id: &str) -> Option<CodeFolder> {
        self.engine.preparation()?.code_folder(id)
    }

    fn archives(&self) -> Option<Arc<Archives>> {
        self.engine.preparation()?.archives()
    }
}

/// The archive that this node unpacks for its containers. An image unpacks its own.
pub(super) fn archive_of(action: &Action) -> Option<Packed> {
    let program = action.program().filter(|_| matches!(action.kind, Kind::Python | Kind::NodeJs | Kind::Service))?;
    let hash = program.code.as_ref().filter(|code| code.archive)?.hash.clone();
    Some(Packed { namespace: action.namespace.clone(), hash, kind: action.kind, main: program.main.clone() })
}

fn without_code(hash: &str, why: &Unavailable) -> Failure {
    (StartFailure::Away, format!("the code {hash} {why}"))
}

/// Such a start fails, because nothing may run in a folder that the agent still works in.
pub(super) fn unless_stalled<T>(outcome: Result<T, ArchiveError>) -> Result<Result<T, String>, Failure> {
    match outcome {
        Err(stalled @ ArchiveError::Stalled) => Err((StartFailure::Away, format!("the code {stalled}"))),
        other => Ok(other.map_err(|error| format!("the code {error}"))),
    }
}
