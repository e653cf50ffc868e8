//! Warns of a timing that other tools read differently, and settles the times in a new one.
//!
//! A calendar ignores a zone in brackets. A new time gets the offset of that zone written into it instead, so all nodes agree
//! on it, and a time that was stored without an offset keeps its meaning.

use embermesh_types::event_api::Timing;
use embermesh_types::quantity;
use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::{Pieces, PiecesOffset};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};

use super::cron_calendar::{Calendar, timestamp};
use super::{cron_dialects, zones};
use crate::config::doubt::{Doubt, Quantity};

const DAY_SECONDS: u64 = 86_400;

/// The warnings about a stored timing. `sent` is the timing before it was [settled](settle), or the same again.
pub(crate) fn warnings(stored: &Timing, sent: &Timing, now_ms: u64) -> Vec<String> {
    let zone = stored.timezone.as_deref().and_then(|name| zones::zone(name).ok()).unwrap_or(TimeZone::UTC);
    let mut all = Vec::new();
    let mut warn = |name, text: &Option<String>, doubts: &dyn Fn(&str) -> Vec<Doubt>| {
        if let Some(text) = text {
            all.extend(doubts(text).iter().map(|doubt| doubt.warning(name, text)));
        }
    };
    warn("cron", &stored.cron, &cron_dialects::doubts);
    warn("every", &stored.every, &|text| Vec::from_iter(period_doubt(text, stored.start.is_some(), &zone, now_ms)));
    warn("timezone", &stored.timezone, &|name| Vec::from_iter(zones::doubt(name)));
    warn("stop", &stored.stop, &|text| Vec::from_iter(last_day_doubt(text, stored, &zone)));
    let times =
        [("at", &stored.at, &sent.at), ("start", &stored.start, &sent.start), ("stop", &stored.stop, &sent.stop)];
    for (name, stored, sent) in times {
        warn(name, sent, &|text| Vec::from_iter(time_doubt(text, &zone, stored != sent)));
    }
    all
}

/// The warning about a timing without a zone, if it would fire at other times in `host_zone`.
pub fn zoneless_warning(timing: &Timing, host_zone: &str, now_ms: u64) -> Option<String> {
    let zone = TimeZone::get(host_zone).ok().filter(|_| timing.timezone.is_none())?;
    let is_local = |text: &str| Written::of(text).is_some_and(|time| time.offset.is_none() && !time.has_bracket);
    let cron = timing.cron.as_deref().filter(|text| cron_dialects::names_hour_or_day(text)).map(|text| ("cron", text));
    let times = [("at", &timing.at), ("start", &timing.start), ("stop", &timing.stop)];
    let time = times.into_iter().find_map(|(name, text)| Some((name, text.as_deref().filter(|text| is_local(text))?)));
    let (name, text) = cron.or(time)?;
    let now = timestamp(now_ms)?;
    let doubt = Doubt {
        read_as: "UTC".to_owned(),
        but: format!("Linux's cron and systemd use the host's zone, here {host_zone}"),
        write: ["UTC", host_zone].map(|zone| format!("`--timezone {zone}`")),
    };
    (changes(&zone, now) || !zone.to_offset(now).is_zero()).then(|| doubt.warning(name, text))
}

/// Refuses a new time whose zone in brackets does not exist, or contradicts its offset. No reading of it is right.
pub(super) fn check_zones(timing: &Timing, stored: &Timing) -> Result<(), String> {
    let times =
        [("at", &timing.at, &stored.at), ("start", &timing.start, &stored.start), ("stop", &timing.stop, &stored.stop)];
    for (name, time, stored) in times {
        let Some(text) = time.as_deref().filter(|_| time != stored) else { continue };
        let Some(written) = Written::of(text).filter(|written| written.has_bracket) else { continue };
        let Some(zone) = written.zone else {
            return Err(format!("{name} `{text}` names no known zone: write one such as `[Europe/Berlin]`"));
        };
        if let Some(PiecesOffset::Numeric(given)) = written.offset
            && let Ok(instant) = given.offset().to_timestamp(written.clock)
            && zone.to_offset(instant) != given.offset()
        {
            let actual = zone.to_offset(instant);
            return Err(format!(
                "{name} `{text}` has a zone whose offset then is {actual}: leave out the offset or the zone"
            ));
        }
    }
    Ok(())
}

/// Settles the times that differ from those of the stored timing.
pub(super) fn settle(timing: &mut Timing, stored: &Timing) {
    let times = [(&mut timing.at, &stored.at), (&mut timing.start, &stored.start), (&mut timing.stop, &stored.stop)];
    for (time, stored) in times {
        if let Some(text) = time.as_deref().filter(|_| *time != *stored).and_then(settled) {
            *time = Some(text);
        }
    }
}

/// A time that has a zone in brackets and no offset, with that zone's offset.
pub(super) fn settled(text: &str) -> Option<String> {
    let time = Written::of(text).filter(|time| time.offset.is_none())?;
    let zone = time.zone?;
    Some(format!("{}{}", shown(zone.to_timestamp(time.clock).ok()?, &zone), text[text.find('[')?..].trim()))
}

/// The doubt about a time of a schedule in `zone`. `is_settled` says that a zone in its brackets counts.
pub(super) fn time_doubt(text: &str, zone: &TimeZone, is_settled: bool) -> Option<Doubt> {
    let Written { clock, offset, zone: named, has_bracket } = Written::of(text)?;
    let at = |offset: Offset| offset.to_timestamp(clock).ok();
    let doubt = |ours: String, but: &str, other: String| Doubt {
        but: format!("{but} {other}"),
        write: [format!("`{ours}`"), format!("`{other}`")],
        read_as: ours,
    };
    match (offset, named) {
        (Some(PiecesOffset::Numeric(offset)), Some(named)) => {
            let (ours, other) = (at(offset.offset())?, named.to_timestamp(clock).ok()?);
            let but = "the zone in brackets has another offset then, and gives";
            (named.to_offset(ours) != offset.offset() && ours != other)
                .then(|| doubt(shown(ours, &offset.offset().to_time_zone()), but, shown(other, &named)))
        }
        (Some(_), _) => None,
        (None, Some(named)) if !is_settled => {
            let (ours, other) = (zone.to_timestamp(clock).ok()?, named.to_timestamp(clock).ok()?);
            let but = "that is how it was stored: the zone in brackets gives";
            (ours != other).then(|| doubt(shown(ours, zone), but, shown(other, &named)))
        }
        (None, None) if has_bracket => {
            let ours = shown(zone.to_timestamp(clock).ok()?, zone);
            let write = [format!("`{ours}`"), "a known zone such as `[Europe/Berlin]`".to_owned()];
            Some(Doubt {
                read_as: ours,
                but: "its brackets name no known zone, and may mean another".to_owned(),
                write,
            })
        }
        (None, named) => {
            if let Some(doubt) = named.as_ref().and_then(TimeZone::iana_name).and_then(zones::doubt) {
                return Some(doubt);
            }
            let zone = named.as_ref().unwrap_or(zone);
            let (before, after, but) = match zone.to_ambiguous_timestamp(clock).offset() {
                AmbiguousOffset::Gap { before, after } => (before, after, "the clocks skip that time, and it may mean"),
                AmbiguousOffset::Fold { before, after } => (before, after, "the clocks show that time again at"),
                AmbiguousOffset::Unambiguous { .. } => return None,
            };
            Some(doubt(shown(at(before)?, zone), but, shown(at(after)?, zone)))
        }
    }
}

/// The doubt about a stop that is only a date, if the timing has a tick later on that day.
fn last_day_doubt(text: &str, timing: &Timing, zone: &TimeZone) -> Option<Doubt> {
    let day = Pieces::parse(text.trim()).ok().filter(|pieces| pieces.time().is_none())?.date();
    let ms = |time: Time| u64::try_from(zone.to_timestamp(day.to_datetime(time)).ok()?.as_millisecond()).ok();
    let unbounded = Calendar::parse(&Timing { stop: None, ..timing.clone() }).ok()?;
    let next = unbounded.ticks_after(ms(Time::midnight())?).next()?;
    (next <= ms(Time::MAX)?).then(|| Doubt {
        read_as: "the beginning of that day".to_owned(),
        but: "a calendar's end date includes its day".to_owned(),
        write: ["00:00", "23:59:59"].map(|time| format!("`{day}T{time}`")),
    })
}

/// The doubt about an alarm's date without an offset, which the alarm's `timezone` does not apply to.
pub(super) fn alarm_date_doubt(text: &str, zone: &TimeZone) -> Option<Doubt> {
    let Written { clock, .. } = Written::of(text).filter(|time| time.offset.is_none() && !time.has_bracket)?;
    let (utc, local) = (Offset::UTC.to_timestamp(clock).ok()?, zone.to_timestamp(clock).ok()?);
    (utc != local).then(|| Doubt {
        read_as: "UTC".to_owned(),
        but: "the alarm has another timezone, which applies only to its cron".to_owned(),
        write: [format!("`{utc}`"), format!("`{}`", shown(local, zone))],
    })
}

/// The parts of a time.
struct Written {
    clock: DateTime,
    offset: Option<PiecesOffset>,
    has_bracket: bool,
    /// The zone in brackets, if it exists.
    zone: Option<TimeZone>,
}

impl Written {
    fn of(text: &str) -> Option<Self> {
        let pieces = Pieces::parse(text.trim()).ok()?;
        Some(Self {
            clock: DateTime::from_parts(pieces.date(), pieces.time().unwrap_or(Time::midnight())),
            offset: pieces.offset(),
            has_bracket: pieces.time_zone_annotation().is_some(),
            zone: pieces.to_time_zone().ok().flatten(),
        })
    }
}

/// Days and weeks are fixed periods here, while a calendar's begin at the zone's midnight.
fn period_doubt(text: &str, has_start: bool, zone: &TimeZone, now_ms: u64) -> Option<Doubt> {
    let (seconds, now) = (quantity::duration(text).ok()?.as_secs(), timestamp(now_ms)?);
    let unit = text.chars().find(|c| c.is_alphabetic())?.to_ascii_lowercase();
    let is_weeks = seconds.is_multiple_of(7 * DAY_SECONDS);
    let differs = changes(zone, now) || !has_start && (is_weeks || !zone.to_offset(now).is_zero());
    if !(matches!(unit, 'd' | 'w') && seconds.is_multiple_of(DAY_SECONDS) && differs) {
        return Quantity::Duration.doubt(text);
    }
    let (hours, cron) = (seconds / 3_600, if is_weeks { "0 0 * * MON" } else { "0 0 * * *" });
    let origin = if has_start { "the start" } else { "00:00 UTC on Thursday, 1 January 1970" };
    Some(Doubt {
        read_as: format!("exactly {hours} hours, counted from {origin}"),
        but: "cron and systemd's calendar follow the days and weeks of the zone".to_owned(),
        write: [format!("`{hours}h`"), format!("a cron expression such as `{cron}`")],
    })
}

/// Whether the zone will change its offset.
fn changes(zone: &TimeZone, now: Timestamp) -> bool {
    zone.following(now).next().is_some_and(|change| change.offset() != zone.to_offset(now))
}

fn shown(time: Timestamp, zone: &TimeZone) -> String {
    time.display_with_offset(zone.to_offset(time)).to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::{Value, json};

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn timing(timing: Value) -> Timing {
        serde_json::from_value(timing).unwrap()
    }

    fn warned(sent: Value) -> String {
        let sent = timing(sent);
        let mut stored = sent.clone();
        settle(&mut stored, &Timing::default());
        warnings(&stored, &sent, NOW_MS).join("\n")
    }

    #[test]
    fn a_new_time_gets_the_offset_of_its_zone_and_a_stored_one_stays() {
        let stored = timing(json!({"start": "2030-01-31T09:00[Europe/Berlin]"}));
        let mut new = Timing { stop: Some(" 2030-07-01[Asia/Tokyo] ".to_owned()), ..stored.clone() };
        settle(&mut new, &stored);
        assert_eq!((&new.start, new.stop.as_deref()), (&stored.start, Some("2030-07-01T00:00:00+09:00[Asia/Tokyo]")));
        let warning = warnings(&stored, &stored, NOW_MS).concat();
        assert!(warning.contains("`2030-01-31T09:00:00+00:00` for the first meaning, or `2030-01-31T09:00:00+01:00`"));
    }

    #[test]
    fn a_time_or_period_with_two_readings_is_warned_of_with_both() {
        for (name, text, ours, other) in [
            ("at", "2030-03-31 02:30", "03:30:00+02:00", "01:30:00+01:00"),
            ("at", "2030-10-27 02:30", "02:30:00+02:00", "02:30:00+01:00"),
            ("stop", "2030-11-03T01:30[America/New_York]", "01:30:00-04:00", "01:30:00-05:00"),
            ("start", "2030-07-01T09:00+01:00[Europe/Berlin]", "09:00:00+01:00", "09:00:00+02:00"),
            ("at", "2030-07-01T09:00[Asia/Tokio]", "09:00:00+02:00", "[Europe/Berlin]"),
            ("at", "2030-07-01T09:00[Etc/GMT+2]", "America/Noronha", "Africa/Johannesburg"),
            ("every", "1d", "24h", "0 0 * * *"),
            ("every", "1 week", "168h", "0 0 * * MON"),
            ("every", "1.000s", "1s", "1000s"),
        ] {
            let warning = warned(json!({name: text, "timezone": "Europe/Berlin"}));
            assert!(warning.contains(&format!("{ours}` for the first")), "{text}: {warning}");
            assert!(warning.ends_with(&format!("{other}` for the second")), "{text}: {warning}");
        }
    }

    #[test]
    fn a_stop_without_a_time_is_warned_of_only_if_its_day_loses_a_tick() {
        let stopping = |stop: &str| warned(json!({"cron": "0 9 * * THU", "timezone": "Asia/Tokyo", "stop": stop}));
        assert!(stopping("2030-01-31").ends_with("`2030-01-31T23:59:59` for the second"));
        assert_eq!(["2030-01-30", "2030-01-31T00:00", "2030-01-31T23:59:59"].map(stopping), [""; 3]);
    }

    #[test]
    fn ordinary_times_and_periods_get_no_warning() {
        for sent in [
            json!({"at": "2030-01-31 09:00", "timezone": "Europe/Berlin"}),
            json!({"at": "2030-01-31T09:00-05:00", "timezone": "Europe/Berlin"}),
            json!({"at": "2030-01-31T09:00[Europe/Berlin]"}),
            json!({"at": "2030-01-31T09:00Z[Europe/Berlin]"}),
            json!({"at": "2030-10-27T02:30+01:00[Europe/Berlin]"}),
            json!({"every": "1d", "stop": "2030-01-31"}),
            json!({"every": "1w", "start": "2030-01-07", "timezone": "Asia/Tokyo"}),
            json!({"every": "86400 seconds", "timezone": "Europe/Berlin"}),
        ] {
            assert_eq!(warned(sent.clone()), "", "{sent}");
        }
    }

    #[test]
    fn a_missing_zone_is_warned_of_only_where_the_hosts_would_give_other_times() {
        for (sent, host_zone, is_warned) in [
            (json!({"cron": "30 2 * * *"}), "Europe/London", true),
            (json!({"at": "2030-01-31 09:00"}), "Asia/Tokyo", true),
            (json!({"cron": "30 2 * * *"}), "Etc/UTC", false),
            (json!({"cron": "30 2 * * *", "timezone": "UTC"}), "Asia/Tokyo", false),
            (json!({"cron": "*/5 * * * *", "stop": "2030-01-31T09:00Z"}), "Asia/Tokyo", false),
        ] {
            assert_eq!(zoneless_warning(&timing(sent.clone()), host_zone, NOW_MS).is_some(), is_warned, "{sent}");
        }
    }
}
