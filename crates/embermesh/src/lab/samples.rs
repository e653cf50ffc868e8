//! Measured durations and their percentiles.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// A histogram of durations.
#[derive(Debug, Clone)]
pub(crate) struct Samples(Histogram<u64>);

impl Default for Samples {
    fn default() -> Self {
        // An auto-resizing histogram with three significant digits is always valid.
        Self(Histogram::new(3).unwrap_or_else(|_| unreachable!("three significant digits are allowed")))
    }
}

impl Samples {
    pub(crate) fn add(&mut self, took: Duration) {
        // The histogram grows as needed; only a duration of centuries would not fit.
        self.0.record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX)).ok();
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        // Fails only for a histogram that can't grow.
        self.0.add(&other.0).ok();
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn in_us(&self) -> Quantiles {
        self.scaled(1e3)
    }

    pub(crate) fn in_ms(&self) -> Quantiles {
        self.scaled(1e6)
    }

    fn scaled(&self, nanos: f64) -> Quantiles {
        let at = |quantile| (self.0.value_at_quantile(quantile) as f64 / nanos * 10.0).round() / 10.0;
        Quantiles { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max: at(1.0) }
    }
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Quantiles {
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
}
