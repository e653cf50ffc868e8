//! Ends a start early whose server gives a wrong answer, and does nothing that could change that.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The wrong answers go on for so long before the program is watched.
pub(super) const WRONG_FOR: Duration = Duration::from_secs(4);
/// A check itself makes the program compute and print, so it gets none meanwhile.
const SETTLING: Duration = Duration::from_millis(500);
const WATCHED_FOR: Duration = Duration::from_secs(6);
/// The timers of an idle program take less of the watched time.
const LEAST_WORK: Duration = Duration::from_millis(200);

/// Given for the start of a trial.
#[derive(Clone)]
pub struct Hurry {
    /// The start has this time in any case.
    pub after: Duration,
    /// It may block, and gives `None` if it can't tell, or if the start keeps its whole time.
    pub progress: Arc<dyn Fn() -> Option<Progress> + Send + Sync>,
}

/// What a container has done since it was created.
#[derive(Debug)]
pub struct Progress {
    pub computed: Duration,
    pub lines: u64,
}

/// With the other errors, a server or its own proxy asks for patience.
pub(super) fn is_wrong(status: StatusCode) -> bool {
    !matches!(status.as_u16(), 425 | 429 | 502..=504)
}

impl Hurry {
    pub(super) async fn finds_program_idle(&self) -> bool {
        let Some(before) = self.progress_after(SETTLING).await else { return false };
        let after = self.progress_after(WATCHED_FOR).await;
        // The time of a process that has ended is no longer counted.
        after.is_some_and(|after| before.lines == after.lines && after.computed.abs_diff(before.computed) < LEAST_WORK)
    }

    async fn progress_after(&self, pause: Duration) -> Option<Progress> {
        sleep(pause).await;
        let progress = self.progress.clone();
        spawn_blocking(move || progress()).await.ok()?
    }
}

impl fmt::Debug for Hurry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hurry").field("after", &self.after).finish_non_exhaustive()
    }
}
