//! The keeper's end of the leases of single services. It pauses a container whose lease is over, and leaves the thaw to the agent.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::api::Api;
use super::stacks::Cgroup;
use crate::service::keeper_lease::Expiry;

/// A pause is repeated, since an agent that was stopped may go on with a resume.
const PAUSE_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Leases {
    socket: PathBuf,
    /// By Docker's id of the container.
    by_id: HashMap<String, (Arc<Expiry>, AbortOnDropHandle<()>)>,
}

impl Leases {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self { socket, by_id: HashMap::new() }
    }

    /// `names` is Docker's id, and for a stack a space and its cgroup. Without a timer, the container has gone.
    pub(super) fn set(&mut self, names: &str, timer: Option<OwnedFd>) {
        let (id, stack) = names.split_once(' ').map_or((names, None), |(id, path)| (id, Some(Cgroup(path.to_owned()))));
        let id = id.to_owned();
        self.by_id.remove(&id);
        if let Some(Ok(lease)) = timer.map(Expiry::new) {
            let lease = Arc::new(lease);
            let task = tokio::spawn(enforce(self.socket.clone(), id.clone(), stack, lease.clone()));
            self.by_id.insert(id, (lease, AbortOnDropHandle::new(task)));
        }
    }

    /// The containers that must not be thawed, not even for their stop.
    pub(super) fn over(&self) -> BTreeSet<String> {
        self.by_id.iter().filter(|(_, (lease, _))| lease.is_over()).map(|(id, _)| id.clone()).collect()
    }
}

async fn enforce(socket: PathBuf, id: String, stack: Option<Cgroup>, lease: Arc<Expiry>) {
    loop {
        lease.over().await;
        if let Some(stack) = &stack {
            stack.freeze().await.ok();
        } else if let Ok(api) = Api::connect(&socket).await
            && lease.is_over()
        {
            api.pause(&id).await.ok();
        }
        sleep(PAUSE_EVERY).await;
    }
}
