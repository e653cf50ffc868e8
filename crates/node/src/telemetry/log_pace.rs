//! Bounds the log lines about things that may happen thousands of times a second.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

type Topic = (&'static str, &'static str);

/// For each subject and reason: when its last line was written, and how many were left out since.
#[derive(Debug, Default)]
pub(super) struct LogPace(Mutex<BTreeMap<Topic, (Instant, u64)>>);

impl LogPace {
    /// If a line may be written now, returns how many like it were left out before it.
    pub(super) fn admit(&self, subject: &'static str, reason: &'static str, now: Instant) -> Option<u64> {
        let mut lines = self.0.lock();
        match lines.get_mut(&(subject, reason)) {
            Some((last, left_out)) if now < *last + INTERVAL => {
                *left_out += 1;
                None
            }
            _ => Some(lines.insert((subject, reason), (now, 0)).map_or(0, |(_, left_out)| left_out)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_gets_one_line_a_second_which_counts_those_left_out() {
        let (pace, now) = (LogPace::default(), Instant::now());
        let admit = |reason, at| pace.admit("refusal", reason, at);
        assert_eq!([admit("memory", now), admit("memory", now), admit("engine", now)], [Some(0), None, Some(0)]);
        assert_eq!(admit("memory", now + INTERVAL), Some(1));
    }
}
