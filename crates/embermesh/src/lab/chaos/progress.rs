//! Shows a run's progress on standard error: a line for each fault, and a status line on a terminal.

use std::io::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::{Instant, sleep};

use super::traffic::TrafficHandle;
use crate::commands::output::human_duration;

const TICK: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct Progress {
    bar: ProgressBar,
    began: Instant,
}

impl Progress {
    /// Times are shown relative to `began`.
    pub(super) fn new(began: Instant) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(TICK);
        Self { bar, began }
    }

    /// Prints a permanent line.
    pub(super) fn say(&self, line: &str) {
        let line = format!("{:>7}  {line}", format!("{:.1}s", self.began.elapsed().as_secs_f64()));
        if self.bar.is_hidden() {
            // A closed standard error must not end the run.
            writeln!(std::io::stderr(), "{line}").ok();
        } else {
            self.bar.println(line);
        }
    }

    pub(super) fn doing(&self, what: &'static str) {
        self.bar.set_message(what);
    }

    /// Keeps the call counts in the status line current. Never returns.
    pub(super) async fn follow(self, caller: TrafficHandle, duration: Duration) {
        loop {
            let count = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
            let counts = caller.counts();
            self.bar.set_message(format!(
                "{} of {}: {} calls, {} succeeded, {} refused, {} unknown or failed",
                human_duration(Duration::from_secs(self.began.elapsed().as_secs())),
                human_duration(duration),
                count(&counts.made),
                count(&counts.succeeded),
                count(&counts.refused),
                count(&counts.unknown),
            ));
            sleep(TICK).await;
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
