//! What a command has written into its container's folder.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use nix::unistd::gethostname;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::Container;
use crate::EngineError;
use crate::archives::CODE;
use crate::local_data::{self, Tree};
use crate::service::VolumeSpec;

impl Container {
    pub(in crate::process) async fn databases(self: Arc<Self>) -> Result<Vec<PathBuf>, EngineError> {
        self.search(Tree::databases).await
    }

    pub(in crate::process) async fn written_since(
        self: Arc<Self>,
        since: SystemTime,
    ) -> Result<Vec<PathBuf>, EngineError> {
        self.search(move |tree| tree.written_since(since)).await
    }

    pub(in crate::process) async fn copy_to_volume(
        self: Arc<Self>,
        volume: &VolumeSpec,
    ) -> Result<String, EngineError> {
        let folder = volume.folders.first().cloned().unwrap_or_default();
        let container = self.clone();
        let copy = move || {
            let replacement = local_data::begin_replacement(&folder)?;
            container.trees().iter().try_for_each(|tree| tree.copy_written(&replacement))?;
            local_data::end_replacement(&folder, &replacement)
        };
        let (done, outcome) = oneshot::channel();
        let while_frozen = copy.clone();
        let work = Box::new(move || drop(done.send(while_frozen())));
        let copied = match self.with_control(|control| control.while_frozen(work)).await {
            Ok(()) => outcome.await.map_err(io::Error::other),
            // No process is left to freeze.
            Err(EngineError::Died(_)) => spawn_blocking(copy).await.map_err(io::Error::other),
            Err(error) => return Err(error),
        };
        let host_name = copied.flatten().and_then(|()| Ok(gethostname()?.to_string_lossy().into_owned()));
        host_name.map_err(|error| EngineError::Refused(error.to_string()))
    }

    async fn search(
        self: Arc<Self>,
        find: impl Fn(&Tree) -> io::Result<Vec<PathBuf>> + Send + 'static,
    ) -> Result<Vec<PathBuf>, EngineError> {
        let search = move || self.trees().iter().map(find).collect::<io::Result<Vec<_>>>();
        let found = spawn_blocking(search).await.map_err(io::Error::other).flatten();
        Ok(found.map_err(|error| EngineError::Indeterminate(error.to_string()))?.concat())
    }

    /// By the paths that they get in a volume.
    fn trees(&self) -> [Tree; 3] {
        let work = self.folder.work();
        [
            Tree::new(work.join(CODE), ""),
            Tree { except: Some(CODE), ..Tree::new(work, "home") },
            Tree::new(self.folder.tmp(), "tmp"),
        ]
    }
}
