//! A node's background tasks, and the signals that end them: drain, leave and stop.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use embermesh_core::output::DrainEnd;
use embermesh_host::blocking::Blocking;
use embermesh_host::supervision::vital;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::TaskTracker;

/// How long shutdown waits for cancelled tasks.
const TASKS_END: Duration = Duration::from_secs(5);

/// Why a node initiates its own shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leaving {
    /// An operator requested it.
    Asked,
    /// A newer agent uses this node's id, so this agent must stop.
    Replaced { by_epoch: u64, at: SocketAddr },
}

#[derive(Debug)]
pub(crate) struct Lifecycle {
    started: Instant,
    tasks: TaskTracker,
    blocking: Blocking,
    is_draining: watch::Sender<bool>,
    drained: watch::Sender<Option<DrainEnd>>,
    /// Set to the reason once the node has to leave.
    leaving: watch::Sender<Option<Leaving>>,
    /// Set during shutdown. Queued asynchronous activations then stay in the journal for the next start.
    stopping: CancellationToken,
    /// The next agent follows that shutdown at once.
    restarts: AtomicBool,
    stop: CancellationToken,
}

impl Lifecycle {
    pub(crate) fn new(blocking: Blocking) -> Self {
        Self {
            started: Instant::now(),
            tasks: TaskTracker::new(),
            blocking,
            is_draining: watch::channel(false).0,
            drained: watch::channel(None).0,
            leaving: watch::channel(None).0,
            stopping: CancellationToken::new(),
            restarts: AtomicBool::default(),
            stop: CancellationToken::new(),
        }
    }

    pub(crate) fn blocking(&self) -> Blocking {
        self.blocking
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Spawns a task that shutdown waits for. The task must select on `stopped` during every long wait.
    pub(crate) fn track(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Spawns a [`vital`] task that is dropped when the node stops.
    pub(crate) fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(vital(Box::pin(task) as BoxFuture<'static, ()>)));
    }

    /// Like `until_stopped`, but a panic costs only that call: no user's input may end the agent.
    pub(crate) fn for_one_call(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Not generic, so that tokio's code for a task is compiled once.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = task => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Waits until shutdown cancels the node's tasks.
    pub(crate) async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Two steps may report out of order, so the state is read while no other is stored.
    pub(crate) fn drain_changed(&self, read: impl FnOnce() -> bool) {
        self.is_draining.send_modify(|is_draining| *is_draining = read());
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    pub(crate) async fn drain_begun(&self) {
        let _ = self.is_draining.subscribe().wait_for(|is_draining| *is_draining).await;
    }

    pub(crate) fn drain_ended(&self, end: DrainEnd) {
        self.drained.send_replace(Some(end));
    }

    pub(crate) fn drained(&self) -> watch::Receiver<Option<DrainEnd>> {
        self.drained.subscribe()
    }

    /// Asks the process to shut the node down. The first reason counts.
    pub(crate) fn request_shutdown(&self, why: Leaving) {
        self.leaving.send_if_modified(|leaving| {
            let first = leaving.is_none();
            leaving.get_or_insert(why);
            first
        });
    }

    /// Waits until the node has to shut down, because of `leave` or a newer agent with the same id.
    pub(crate) async fn left(&self) -> Leaving {
        let mut leaving = self.leaving.subscribe();
        match leaving.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or(Leaving::Asked),
            Err(_) => Leaving::Asked,
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    pub(crate) fn restarts(&self) -> bool {
        self.restarts.load(Ordering::Acquire)
    }

    pub(crate) async fn shutdown_begun(&self) {
        self.stopping.cancelled().await;
    }

    pub(crate) fn leaving(&self) -> Option<Leaving> {
        self.leaving.borrow().clone()
    }

    /// Like `stopped`, without borrowing the node.
    pub(crate) fn stop_signal(&self) -> WaitForCancellationFutureOwned {
        self.stop.clone().cancelled_owned()
    }

    pub(crate) fn begin_shutdown(&self, restarts: bool) {
        self.restarts.store(restarts, Ordering::Release);
        self.stopping.cancel();
    }

    pub(crate) async fn stop_tasks(&self) {
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(TASKS_END, self.tasks.wait()).await.is_err() {
            tracing::warn!("some connections did not end in time");
        }
    }
}
