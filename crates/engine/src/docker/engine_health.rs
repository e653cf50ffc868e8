//! Detects an engine that answers pings but is slow or hangs on other calls.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::api::Failure;

/// A call is slow if it takes longer than its timeout divided by this.
const SLOW_PART: u32 = 10;
/// How long a slow call is reported.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// How long an unanswered start is reported, unless a later start succeeds.
const HUNG_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct EngineHealth {
    slow: Mutex<Option<(Instant, Duration)>>,
    hung: Mutex<Option<(Instant, String)>>,
}

impl EngineHealth {
    /// Records the latency of a call.
    pub(super) fn answered(&self, took: Duration, limit: Duration) {
        if took * SLOW_PART > limit {
            *self.slow.lock() = Some((Instant::now(), took));
        }
    }

    /// Records the outcome of a container's creation or start.
    pub(super) fn started<T>(&self, outcome: &Result<T, Failure>) {
        let mut hung = self.hung.lock();
        match outcome {
            Ok(_) => *hung = None,
            Err(Failure::Unknown(why)) => *hung = Some((Instant::now(), why.clone())),
            Err(_) => {}
        }
    }

    /// A warning for users, if the engine recently hung or was slow.
    pub(super) fn warning(&self) -> Option<String> {
        if let Some((_, why)) = self.hung.lock().as_ref().filter(|(at, _)| at.elapsed() < HUNG_FOR) {
            return Some(format!("a start had no answer: {why}"));
        }
        let (_, took) = self.slow.lock().filter(|(at, _)| at.elapsed() < SLOW_FOR)?;
        Some(format!("the Docker engine is slow: it took {:.1} s for an answer", took.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn that_a_start_had_no_answer_is_told_until_one_succeeds_or_for_a_minute() {
        let (health, hangs) = (EngineHealth::default(), Err::<(), _>(Failure::Unknown("no answer".to_owned())));
        health.started(&hangs);
        health.started(&Err::<(), _>(Failure::Refused("no such image".to_owned())));
        assert!(health.warning().is_some_and(|warning| warning.contains("no answer")));
        health.started(&Ok(()));
        assert_eq!(health.warning(), None);
        health.started(&hangs);
        advance(HUNG_FOR).await;
        assert_eq!(health.warning(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_engine_is_slow_for_some_seconds_after_it_took_a_tenth_of_the_time_it_has() {
        let health = EngineHealth::default();
        health.answered(Duration::from_millis(200), Duration::from_secs(2));
        assert_eq!(health.warning(), None);
        health.answered(Duration::from_millis(300), Duration::from_secs(2));
        assert!(health.warning().is_some_and(|warning| warning.contains("0.3 s")));
        advance(SLOW_FOR).await;
        assert_eq!(health.warning(), None);
    }
}
