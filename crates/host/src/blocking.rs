//! Runs blocking disk I/O: on threads in production, inline in simulations.

use std::io;
use std::thread::{self, JoinHandle};

use tokio::runtime::Builder;
use tokio::task::{JoinError, spawn_blocking};

/// Where blocking work runs. Threads make the order of events nondeterministic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Blocking {
    /// On separate threads, as in production.
    #[default]
    Threads,
    /// In the calling task. This keeps a simulation deterministic, and requires a store that never blocks.
    Inline,
}

impl Blocking {
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
        match self {
            Self::Threads => spawn_blocking(work).await,
            Self::Inline => Ok(work()),
        }
    }

    /// Starts a loop whose steps may wait for the disk, on a thread of its own or as a task.
    pub fn start(
        self,
        name: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Option<JoinHandle<()>>> {
        match self {
            Self::Threads => {
                let runtime = Builder::new_current_thread().enable_time().build()?;
                thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(work)).map(Some)
            }
            Self::Inline => {
                tokio::spawn(work);
                Ok(None)
            }
        }
    }
}
