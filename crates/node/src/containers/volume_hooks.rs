//! All that containers know of volumes: the calls at a container's start and end. The module `volumes` answers them.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_core::{ActionId, NodeId};
use embermesh_engine::service::VolumeSpec;
use embermesh_types::volume::Volume;
use futures::future::BoxFuture;

use super::start::Failure;
use super::trials::{TrialOptions, Verdict};
use crate::actions::registry::entity::Action;

/// What a container has of its volume. All that it says to others passes through.
pub(crate) trait VolumeGate: Debug + Send + Sync {
    /// The container's bytes may acknowledge a write. They wait for the result, if there is one, and are dropped if that is false.
    fn pass(self: Arc<Self>) -> Option<BoxFuture<'static, bool>>;

    /// `contests` are the heirs that may have taken volumes from this node.
    fn possession(&self, contests: &BTreeSet<NodeId>) -> Possession;
}

/// Whether this node still has a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Possession {
    Certain,
    Contested(NodeId),
    Lost,
}

/// The calls that name a container do nothing if it has no volume.
#[async_trait]
pub(crate) trait VolumeHooks: Send + Sync {
    /// Gives the volume to a container that is in the table, before the engine starts or adopts it.
    async fn mount(
        &self,
        container: u64,
        service: &Action,
        wanted: &Volume,
        trial: Option<&ActionId>,
    ) -> Result<VolumeSpec, Failure>;

    /// The container has become ready, or its program has failed to start.
    fn note_start(&self, container: u64, outcome: Result<(), String>);

    /// Comes before the container's connection to another service is passed on.
    async fn note_contact(&self, container: u64);

    /// Until its resume, its files don't change.
    fn note_pause(&self, container: u64);

    /// This is a good time to look for changes that the kernel does not tell of.
    fn note_rest(&self, container: u64);

    /// Comes before a container is stopped. If it seeds a volume, the result makes the last copy, and is awaited after the stop.
    async fn before_stop<'a>(&'a self, container: u64) -> Option<BoxFuture<'a, ()>>;

    /// The engine has removed the container.
    fn unmount(&self, container: u64);

    /// Runs a revision's trial after a snapshot of its volume, undoes its changes if it fails, and adds that to the verdict.
    async fn guard_trial(&self, service: &Action, options: TrialOptions, trial: BoxFuture<'_, Verdict>) -> Verdict;

    /// The longest that the snapshot and the undo add to a trial.
    fn undo_timeout(&self) -> Duration;
}
