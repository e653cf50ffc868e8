//! Finds the tick of a cron expression next to a time, in a bounded number of steps.
//!
//! croner would search up to the year 5000, and through each second of an hour that daylight saving skips. So it is asked
//! only about the wall clock, and only once a matching day is in sight. Times here are Unix seconds. A *wall* time has the
//! zone's offset added.

use croner::{Cron, CronDateTime as _, Direction, JobType};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

const DAY: i64 = 86_400;
/// The rarest day, a 29 February on a given weekday, comes at least every 40 years.
const HORIZON: i64 = 40 * 366 * DAY;

/// The time between two changes of a zone's offset.
struct Stretch {
    start: i64,
    end: i64,
    offset: i64,
    /// The first wall time that fires in it. Fixed times go on where the previous stretch has ended: skipped ones fire at
    /// `start`, and repeated ones do not fire again.
    first_wall: i64,
}

/// The first tick at `from` or later.
pub(super) fn next(cron: &Cron, zone: &TimeZone, from: i64) -> Option<i64> {
    let (mut at, mut clock) = (from, WallClock::new(cron, Direction::Forward));
    while at - from < HORIZON {
        let Stretch { start, end, offset, first_wall } = Stretch::around(at, cron, zone)?;
        let wall = clock.matching(if at == start { first_wall } else { first_wall.max(at + offset) })?;
        if wall - offset < end {
            return Some(start.max(wall - offset));
        }
        at = end;
    }
    None
}

/// The last tick at `from` or earlier.
pub(super) fn previous(cron: &Cron, zone: &TimeZone, from: i64) -> Option<i64> {
    let (mut at, mut clock) = (from, WallClock::new(cron, Direction::Backward));
    while from - at < HORIZON {
        let Stretch { start, offset, first_wall, .. } = Stretch::around(at, cron, zone)?;
        let wall = clock.matching(at + offset)?;
        if wall >= first_wall {
            return Some(start.max(wall - offset));
        }
        at = start - 1;
    }
    None
}

impl Stretch {
    fn around(at: i64, cron: &Cron, zone: &TimeZone) -> Option<Self> {
        let time = |second| Timestamp::from_second(second).ok();
        let offset_at = |second| Some(i64::from(zone.to_offset(time(second)?).seconds()));
        let start =
            zone.preceding(time(at + 1)?).next().map_or(Timestamp::MIN, |change| change.timestamp()).as_second();
        let end = zone.following(time(at)?).next().map_or(Timestamp::MAX, |change| change.timestamp()).as_second();
        let offset = offset_at(at)?;
        let before = offset_at(start - 1).filter(|_| cron.determine_job_type() == JobType::FixedTime);
        Some(Self { start, end, offset, first_wall: start + before.unwrap_or(offset) })
    }
}

/// Searches wall times in one direction.
struct WallClock<'a> {
    cron: &'a Cron,
    direction: Direction,
    /// Where the last search began, and what it found. That may be many stretches away.
    last: Option<(i64, i64)>,
}

impl<'a> WallClock<'a> {
    fn new(cron: &'a Cron, direction: Direction) -> Self {
        Self { cron, direction, last: None }
    }

    /// The nearest match from that time on.
    fn matching(&mut self, wall: i64) -> Option<i64> {
        if !self.last.is_some_and(|(began, found)| (began.min(found)..=began.max(found)).contains(&wall)) {
            let from = self.on_matching_day(wall)?;
            let found = match self.direction {
                Direction::Forward => self.cron.find_next_occurrence(&from, true),
                Direction::Backward => self.cron.find_previous_occurrence(&from, true),
            };
            self.last = Some((wall, Offset::UTC.to_timestamp(found.ok()?).ok()?.as_second()));
        }
        self.last.map(|(_, found)| found)
    }

    /// The nearest time whose day matches.
    fn on_matching_day(&self, from: i64) -> Option<DateTime> {
        let (mut wall, pattern) = (from, &self.cron.pattern);
        while (wall - from).abs() < HORIZON {
            let time = Offset::UTC.to_datetime(Timestamp::from_second(wall).ok()?);
            let (date, midnight) = (time.to_civil().date(), wall - wall.rem_euclid(DAY));
            let (days_before, days_after) = if !pattern.month_match(date.month()).ok()? {
                (date.day() - 1, date.days_in_month() - date.day())
            } else if !pattern.day_match(date.year(), date.month(), date.day(), time.civil_weekday()).ok()? {
                (0, 0)
            } else {
                return Some(time);
            };
            wall = match self.direction {
                Direction::Forward => midnight + i64::from(days_after + 1) * DAY,
                Direction::Backward => midnight - i64::from(days_before) * DAY - 1,
            };
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::cron_calendar::expression;
    use super::*;

    fn second(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second()
    }

    #[test]
    fn around_each_change_of_the_clocks_the_ticks_are_those_that_croner_finds() {
        let texts = ["30 2 * * *", "0 0,2,3 * * *", "15,45 1-3 * * *", "*/20 * * * *", "*/30 2 * * 0", "0 0 L 2,9 *"];
        for name in ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe", "America/New_York"] {
            let zone = TimeZone::get(name).unwrap();
            let changes = zone.following("2027-01-01T00:00Z".parse().unwrap()).take(2);
            let changes = changes.map(|change| change.timestamp().as_second());
            let times = Vec::from_iter(changes.flat_map(|change| (-6..=6).map(move |step| change + step * 900)));
            for cron in texts.map(|text| expression(text).unwrap()) {
                for at in times.iter().flat_map(|at| [at - 1, *at, at + 1]) {
                    let time = |at| Timestamp::from_second(at).unwrap().to_zoned_datetime(zone.clone());
                    let tick = cron.find_next_occurrence(&time(at - 1), false).unwrap().timestamp().as_second();
                    assert_eq!(next(&cron, &zone, at), Some(tick), "{cron} from {}", time(at));
                    let before = previous(&cron, &zone, at - 1).unwrap();
                    let ticks = [before, before + 1].map(|from| next(&cron, &zone, from).unwrap());
                    assert_eq!(ticks, [before, tick], "{cron} before {}", time(at));
                }
            }
        }
    }

    #[test]
    fn an_hour_that_is_always_skipped_and_a_day_that_never_comes_have_no_tick() {
        let (zone, now) = (TimeZone::get("Europe/Berlin").unwrap(), second("2040-01-01T00:00Z"));
        for cron in ["* * 2 * 3 0L", "0 0 30 2 *", "0 0 1 * +1#5"].map(|text| expression(text).unwrap()) {
            assert_eq!([next, previous].map(|search| search(&cron, &zone, now)), [None; 2], "{cron}");
        }
    }

    #[test]
    fn a_search_reaches_the_rarest_day_and_no_further() {
        let rarest = expression("0 0 * 2 1#5").unwrap();
        let [one, other] = ["2072-02-29T00:00Z", "2112-02-29T00:00Z"].map(second);
        assert_eq!(next(&rarest, &TimeZone::UTC, one + 1), Some(other));
        assert_eq!(previous(&rarest, &TimeZone::UTC, other - 1), Some(one));
        // Berlin last had that hour in 1980.
        let (skipped, zone) = (expression("* * 2 * 3 0L").unwrap(), TimeZone::get("Europe/Berlin").unwrap());
        let found = ["2019-01-01T00:00Z", "2022-01-01T00:00Z"].map(|from| previous(&skipped, &zone, second(from)));
        assert_eq!(found, [Some(second("1980-03-30T01:59:59Z")), None]);
    }
}
