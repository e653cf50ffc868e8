//! The node's clocks: a monotonic clock for the core, and the wall clock for timestamps.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use embermesh_core::Time;
use jiff::Timestamp;
use parking_lot::RwLock;
use tokio::time::Instant;

/// Monotonic microseconds since the node started: tokio's clock, so that paused and simulated time work.
///
/// A clock made by [`Clock::with_drift`] or [`Clock::adjustable`] runs at its own rate, for tests. Changing the rate
/// never makes it jump.
#[derive(Debug, Clone)]
pub struct Clock {
    start: Instant,
    bent: Option<Arc<RwLock<Bend>>>,
    /// The offset of the wall clock from the host's.
    wall_off_us: i64,
}

/// A clock's current rate, when that rate took effect, and the reading at that moment.
#[derive(Debug, Clone, Copy)]
struct Bend {
    since: Instant,
    shown_us: u64,
    /// Parts per million that it runs fast (or slow).
    drift_ppm: i64,
    /// Whether the clock is frozen.
    still: bool,
    /// A further offset of the wall clock.
    shift_s: i32,
}

/// The initial reading. It is above zero so that subtracting a short duration does not saturate.
const FIRST_SHOWN_US: u64 = 1_000_000;

impl Default for Clock {
    fn default() -> Self {
        Self { start: Instant::now(), bent: None, wall_off_us: 0 }
    }
}

impl Clock {
    pub fn with_drift(drift_ppm: i64) -> Self {
        let start = Instant::now();
        let bend = Bend { since: start, shown_us: FIRST_SHOWN_US, drift_ppm, still: false, shift_s: 0 };
        Self { start, bent: Some(Arc::new(RwLock::new(bend))), wall_off_us: 0 }
    }

    /// A clock whose rate can be changed.
    pub fn adjustable() -> Self {
        Self::with_drift(0)
    }

    /// Sets the offset of the wall clock.
    #[must_use]
    pub fn with_wall_off(self, wall_off_us: i64) -> Self {
        Self { wall_off_us, ..self }
    }

    /// Unix time in microseconds, including this clock's offset.
    pub fn wall_us(&self) -> u64 {
        wall_us().saturating_add_signed(self.wall_off_us + i64::from(self.shift_s()) * 1_000_000)
    }

    /// Sets the wall clock of this clock and its clones ahead or back. Has no effect unless the clock is adjustable.
    pub fn set_shift(&self, shift_s: i32) {
        if let Some(bent) = &self.bent {
            bent.write().shift_s = shift_s;
        }
    }

    pub fn shift_s(&self) -> i32 {
        self.bend().shift_s
    }

    pub fn wall_ms(&self) -> u64 {
        self.wall_us() / 1000
    }

    pub fn now(&self) -> Time {
        Time(self.bend().shown_at(Instant::now()))
    }

    /// Converts `at` to tokio's clock. Rounds up, so that a sleeping task never wakes before `at`.
    pub fn instant(&self, at: Time) -> Instant {
        self.bend().comes_at(at.0)
    }

    /// Sets the drift of this clock and its clones, in parts per million. Has no effect unless the clock is adjustable.
    pub fn set_drift(&self, drift_ppm: i64) {
        if let Some(bent) = &self.bent {
            let mut bend = bent.write();
            let now = Instant::now();
            // A frozen clock must still jump by all the time since it stopped.
            *bend = Bend {
                since: if bend.still { bend.since } else { now },
                shown_us: bend.shown_at(now),
                drift_ppm,
                ..*bend
            };
        }
    }

    /// Freezes or unfreezes the clock, to simulate a stopped process. When unfrozen, the clock jumps ahead by the
    /// elapsed time. Has no effect unless the clock is adjustable.
    pub fn stand_still(&self, still: bool) {
        if let Some(bent) = &self.bent {
            let mut bend = bent.write();
            let now = Instant::now();
            if still && !bend.still {
                *bend = Bend { since: now, shown_us: bend.shown_at(now), still, ..*bend };
            } else {
                bend.still = still;
            }
        }
    }

    pub fn drift_ppm(&self) -> i64 {
        self.bend().drift_ppm
    }

    fn bend(&self) -> Bend {
        match &self.bent {
            None => Bend { since: self.start, shown_us: FIRST_SHOWN_US, drift_ppm: 0, still: false, shift_s: 0 },
            Some(bent) => *bent.read(),
        }
    }
}

impl Bend {
    fn shown_at(&self, moment: Instant) -> u64 {
        if self.still {
            return self.shown_us;
        }
        let real = i128::try_from(moment.duration_since(self.since).as_micros()).unwrap_or(i128::MAX);
        let drifted = if self.drift_ppm == 0 { real } else { real + real * i128::from(self.drift_ppm) / 1_000_000 };
        self.shown_us.saturating_add(u64::try_from(drifted).unwrap_or(0))
    }

    fn comes_at(&self, shown_us: u64) -> Instant {
        // As good as never, and does not overflow an Instant.
        const YEAR_US: i128 = 365 * 86_400 * 1_000_000;
        let rate_ppm = 1_000_000 + i128::from(self.drift_ppm);
        if (self.still || rate_ppm <= 0) && shown_us > self.shown_us {
            return self.since + Duration::from_micros(YEAR_US as u64);
        }
        let drifted = i128::from(shown_us.saturating_sub(self.shown_us));
        let real = (drifted * 1_000_000 + rate_ppm - 1) / rate_ppm.max(1);
        let micros = u64::try_from(real.clamp(0, YEAR_US)).unwrap_or(0);
        self.since + Duration::from_micros(micros)
    }
}

/// Unix time in milliseconds.
pub fn wall_ms() -> u64 {
    wall_us() / 1000
}

/// Unix time in microseconds.
pub fn wall_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| u64::try_from(d.as_micros()).unwrap_or(u64::MAX))
}

/// [`utc`] padded to 30, as log lines in activation records begin.
pub fn log_stamp(unix_ms: u64) -> String {
    format!("{:<30}", utc(unix_ms))
}

/// Unix milliseconds as `2026-11-21T20:37:24.123Z`. Times after the year 9999 show as its end.
pub fn utc(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_utc_across_leap_days_and_year_ends() {
        assert_eq!(utc(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc(951_782_399_999), "2000-02-28T23:59:59.999Z");
        assert_eq!(utc(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(utc(1_735_689_599_123), "2024-12-31T23:59:59.123Z");
        assert_eq!(utc(1_735_689_600_000), "2025-01-01T00:00:00.000Z");
    }

    #[test]
    fn a_log_stamp_is_a_date_padded_to_thirty() {
        assert_eq!(log_stamp(1_763_757_444_123), "2025-11-21T20:37:24.123Z      ");
        assert_eq!(log_stamp(951_782_400_000), "2000-02-29T00:00:00.000Z      ");
    }

    #[tokio::test(start_paused = true)]
    async fn who_wakes_at_a_moment_never_wakes_before_it_however_the_clock_drifts() {
        for drift in [-10_000, -4_000, 0, 4_000, 10_000] {
            let clock = Clock::with_drift(drift);
            let base = clock.now();
            for us in 5_000_000..5_003_000 {
                let at = base + us;
                let real = clock.instant(at).duration_since(clock.start).as_micros() as i128;
                let shown = real + real * i128::from(drift) / 1_000_000 + 1_000_000;
                assert!(shown >= i128::from(at.0), "{drift}: shows {shown} at {at:?}");
            }
            assert!(clock.instant(Time::FAR) > Instant::now() + std::time::Duration::from_hours(24), "{drift}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_moment_on_a_drifting_clock_comes_when_the_clock_shows_it() {
        for drift in [-10_000, 0, 10_000] {
            let clock = Clock::with_drift(drift);
            let at = clock.now() + 5_000_000;
            tokio::time::sleep_until(clock.instant(at)).await;
            let error = clock.now().0.abs_diff(at.0);
            assert!(error <= 2_000, "{drift}: off by {error} µs");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_stood_still_shows_what_passed_meanwhile_when_it_goes_on() {
        let clock = Clock::with_drift(10_000);
        let shown = clock.now();
        clock.stand_still(true);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(clock.now(), shown);
        assert!(clock.instant(shown + 1) > Instant::now() + Duration::from_hours(24));
        clock.stand_still(false);
        assert_eq!(clock.now().since(shown), 10_100_000);
        assert_eq!(clock.instant(shown + 10_100_000), Instant::now());
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_whose_rate_changes_neither_jumps_nor_stops() {
        let clock = Clock::adjustable();
        let mut shown = clock.now();
        for ppm in [10_000, -10_000, 0, 500_000] {
            clock.set_drift(ppm);
            assert_eq!(clock.now(), shown, "it goes on from what it showed");
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
            let passed = clock.now().since(shown);
            assert_eq!(passed, (10_000_000 + 10 * ppm) as u64, "{ppm}");
            shown = clock.now();
        }
    }
}
