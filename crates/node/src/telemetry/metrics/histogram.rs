//! A histogram of durations that counts in place.
//!
//! The exporter's own keeps every sample until it is asked to aggregate them, which holds up a warm call.

use std::fmt::{self, Display};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// From a local warm call to a cold start of a large image, in microseconds.
const BOUNDS_US: [u64; 16] = [
    100, 200, 300, 500, 1_000, 2_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000,
    30_000_000,
];

/// Displays itself in Prometheus' text format.
#[derive(Debug)]
pub(crate) struct Histogram {
    name: &'static str,
    help: &'static str,
    /// Not cumulative. The last one has no bound.
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    pub(super) fn new(name: &'static str, help: &'static str) -> Self {
        Self { name, help, buckets: Default::default(), sum_us: AtomicU64::new(0) }
    }

    pub(crate) fn record(&self, took: Duration) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[BOUNDS_US.partition_point(|bound_us| bound_us * 1_000 < ns)].fetch_add(1, Relaxed);
        // Rounded, because a busy node's sum of nanoseconds would overflow within a year.
        self.sum_us.fetch_add(ns.saturating_add(500) / 1_000, Relaxed);
    }
}

impl Display for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { name, help, .. }, seconds) = (self, |us: u64| us as f64 / 1e6);
        writeln!(f, "# HELP {name} {help}\n# TYPE {name} histogram")?;
        let mut count = 0;
        for (index, bucket) in self.buckets.iter().enumerate() {
            count += bucket.load(Relaxed);
            let bound = BOUNDS_US.get(index).map_or("+Inf".to_owned(), |us| seconds(*us).to_string());
            writeln!(f, "{name}_bucket{{le=\"{bound}\"}} {count}")?;
        }
        writeln!(f, "{name}_sum {}\n{name}_count {count}\n", seconds(self.sum_us.load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_counts_all_samples_up_to_and_including_its_bound() {
        let histogram = Histogram::new("t_seconds", "Help.");
        [100_000, 100_900, 1_000_000_000, 60_000_000_000]
            .map(Duration::from_nanos)
            .into_iter()
            .for_each(|took| histogram.record(took));
        let text = histogram.to_string();
        assert!(text.starts_with("# HELP t_seconds Help.\n# TYPE t_seconds histogram\n"), "{text}");
        for (bound, count) in [("0.0001", 1), ("0.0002", 2), ("0.5", 2), ("1", 3), ("30", 3), ("+Inf", 4)] {
            assert!(text.contains(&format!("\nt_seconds_bucket{{le=\"{bound}\"}} {count}\n")), "{bound}: {text}");
        }
        assert!(text.ends_with("\nt_seconds_sum 61.000201\nt_seconds_count 4\n\n"), "{text}");
    }
}
