//! Parses sizes and durations with units, with the same syntax everywhere.
//!
//! A number may have a decimal point, and a space before its unit: `512MiB`, `0.5 GB`, `1.5s`, `1m 30s`. The parser
//! rejects a number without a unit, unless the caller defines a default unit.

use std::time::Duration;

const KIB: u64 = 1024;
const MIB: u64 = KIB * KIB;
const MILLISECOND_US: u64 = 1_000;
const SECOND_US: u64 = 1_000 * MILLISECOND_US;
const MINUTE_US: u64 = 60 * SECOND_US;
const HOUR_US: u64 = 60 * MINUTE_US;
const DAY_US: u64 = 24 * HOUR_US;
/// The number of decimal places that are kept. `PARTS` is the matching fixed-point scale.
const DECIMALS: usize = 12;
const PARTS: u128 = 10u128.pow(DECIMALS as u32);

/// What can be wrong with a quantity.
enum Wrong {
    /// Not numbers with units.
    Form,
    /// The number has a decimal comma.
    Comma,
    /// The number has no unit.
    Bare,
    TooLarge,
    /// The value would round to zero.
    TooSmall,
}

/// Parses a duration, rounded to microseconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let us = read(text, duration_unit, 1).map_err(|wrong| match wrong {
        _ if text.trim_end().ends_with('M') => {
            format!("`{text}` is not a duration: minutes are written m or min, as in \"5m\"")
        }
        Wrong::TooLarge => format!("`{text}` is too long a time"),
        Wrong::TooSmall => format!("`{text}` is too short a time: microseconds (us) are the finest"),
        wrong => explain(text, "a duration", &wrong, "\"250ms\", \"5s\", \"1.5h\" or \"1m30s\""),
    })?;
    Ok(Duration::from_micros(us))
}

/// Parses a size in bytes. `KB`, `MB`, `GB` and `TB` are powers of 1000. `KiB`, `Ki`, `K` and so on are powers of 1024.
pub fn bytes(text: &str) -> Result<u64, String> {
    size(text, 1_000, 1)
}

/// Parses megabytes of 1,048,576 bytes, as OpenWhisk counts memory. Accepts a bare number or a size. All units are
/// powers of 1024.
pub fn megabytes(text: &str) -> Result<u64, String> {
    text.trim().parse().or_else(|_| size(text, KIB, MIB))
}

/// Parses milliseconds from a bare number or a duration.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    text.trim().parse().or_else(|_| match duration(text)?.as_micros() {
        0 => Ok(0),
        us if us < MILLISECOND_US.into() => Err(format!("`{text}` is less than a millisecond")),
        us => Ok(u64::try_from(us / u128::from(MILLISECOND_US)).unwrap_or(u64::MAX)),
    })
}

/// In units of `unit` bytes; a `KB` has `kilo` bytes.
fn size(text: &str, kilo: u64, unit: u64) -> Result<u64, String> {
    read(text, |name| size_unit(name, kilo), unit).map_err(|wrong| match wrong {
        Wrong::TooLarge => format!("`{text}` is too large"),
        Wrong::TooSmall => format!("`{text}` is less than {}", if unit == 1 { "a byte" } else { "a megabyte" }),
        wrong => explain(text, "a size", &wrong, "\"512MiB\", \"4GiB\" or \"1.5g\""),
    })
}

fn explain(text: &str, what: &str, wrong: &Wrong, examples: &str) -> String {
    let why = match wrong {
        Wrong::Comma => "write a decimal point instead of the comma, as in",
        Wrong::Bare => "it needs a unit, as in",
        _ => "write a number and its unit, such as",
    };
    format!("`{text}` is not {what}: {why} {examples}")
}

fn duration_unit(name: &str) -> Option<u64> {
    Some(match name {
        // Ambiguous: minute or month.
        "M" => return None,
        _ => match name.to_lowercase().as_str() {
            "us" | "µs" | "μs" => 1,
            "ms" | "msec" | "msecs" | "millisecond" | "milliseconds" => MILLISECOND_US,
            "s" | "sec" | "secs" | "second" | "seconds" => SECOND_US,
            "m" | "min" | "mins" | "minute" | "minutes" => MINUTE_US,
            "h" | "hr" | "hrs" | "hour" | "hours" => HOUR_US,
            "d" | "day" | "days" => DAY_US,
            "w" | "week" | "weeks" => 7 * DAY_US,
            _ => return None,
        },
    })
}

fn size_unit(name: &str, kilo: u64) -> Option<u64> {
    let name = name.to_ascii_lowercase();
    if matches!(name.as_str(), "b" | "byte" | "bytes") {
        return Some(1);
    }
    let mut letters = name.chars();
    let power = "kmgt".find(letters.next()?)? as u32 + 1;
    let thousand = match letters.as_str() {
        "" | "i" | "ib" => KIB,
        "b" => kilo,
        _ => return None,
    };
    Some(thousand.pow(power))
}

/// The sum of all numbers with their units, counted in `one`s and rounded to the nearest.
fn read(text: &str, unit_of: impl Fn(&str) -> Option<u64>, one: u64) -> Result<u64, Wrong> {
    let mut rest = text.trim();
    if rest == "0" {
        return Ok(0);
    }
    let mut sum = 0u128;
    loop {
        let (parts, after) = number(rest)?;
        let after = after.trim_start();
        let (name, next) = after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));
        if after.is_empty() {
            return Err(Wrong::Bare);
        }
        let part = parts.checked_mul(unit_of(name).ok_or(Wrong::Form)?.into());
        sum = part.and_then(|part| sum.checked_add(part)).ok_or(Wrong::TooLarge)?;
        rest = next.trim_start();
        if rest.is_empty() {
            break;
        }
    }
    let one = PARTS * u128::from(one);
    match u64::try_from(sum.saturating_add(one / 2) / one) {
        Ok(0) if sum > 0 => Err(Wrong::TooSmall),
        Ok(count) => Ok(count),
        Err(_) => Err(Wrong::TooLarge),
    }
}

/// The decimal number that `text` begins with, in [`PARTS`], and what follows it.
fn number(text: &str) -> Result<(u128, &str), Wrong> {
    let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (whole, mut rest) = text.split_at(digits(text));
    let mut decimals = "";
    if let Some(after) = rest.strip_prefix('.') {
        (decimals, rest) = after.split_at(digits(after));
        if decimals.is_empty() {
            return Err(Wrong::Form);
        }
    }
    match (whole, decimals) {
        ("", "") => return Err(Wrong::Form),
        _ if rest.starts_with(',') => return Err(Wrong::Comma),
        _ => {}
    }
    let counted = &decimals[..decimals.len().min(DECIMALS)];
    let parts = format!("{whole}{counted:0<DECIMALS$}").parse().map_err(|_| Wrong::TooLarge)?;
    Ok((parts, rest))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn durations_are_read_however_their_units_are_written() {
        for (text, ms) in [
            ("250ms", 250),
            ("500 ms", 500),
            ("5s", 5_000),
            ("5 s", 5_000),
            (" 5S ", 5_000),
            ("1.5s", 1_500),
            ("0.1 sec", 100),
            (".5s", 500),
            ("10m", 600_000),
            ("5min", 300_000),
            ("0.5m", 30_000),
            ("1m30s", 90_000),
            ("1m 30s", 90_000),
            ("1h 30 min", 5_400_000),
            ("2 hours", 7_200_000),
            ("1d", 86_400_000),
            ("1 week", 604_800_000),
            ("30s1m", 90_000),
            ("0", 0),
            ("0s", 0),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(duration("9us").unwrap(), duration("0.009 ms").unwrap());
        assert_eq!(duration("0.3333333333333333s"), Ok(Duration::from_micros(333_333)));
    }

    #[test]
    fn what_is_no_duration_is_refused_with_the_text_and_what_it_takes() {
        for (text, said) in [
            ("", "\"5s\""),
            ("s", "\"5s\""),
            ("-5s", "\"5s\""),
            ("5 parsecs", "\"5s\""),
            ("5.s", "\"5s\""),
            ("1.2.3s", "\"5s\""),
            ("1 000 ms", "\"5s\""),
            ("5s and more", "\"5s\""),
            ("5s!", "\"5s\""),
            ("5", "needs a unit"),
            ("1m 30", "needs a unit"),
            ("1,5 s", "decimal point"),
            ("1,500ms", "decimal point"),
            ("5M", "m or min"),
            ("0.0000001s", "too short"),
            ("99999999999999d", "too long"),
            ("99999999999999999999999999999999999999999s", "too long"),
            ("18446744073709551615h", "too long"),
        ] {
            let error = duration(text).unwrap_err();
            assert!(error.contains(&format!("`{text}`")) && error.contains(said), "{text}: {error}");
        }
    }

    #[test]
    fn sizes_are_read_however_their_units_are_written() {
        for (text, size) in [
            ("4GiB", 4 << 30),
            ("4G", 4 << 30),
            ("4 gi", 4 << 30),
            ("1g", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("512M", 512 << 20),
            ("512 MiB", 512 << 20),
            ("512mb", 512_000_000),
            ("0.5GB", 500_000_000),
            ("64k", 64 << 10),
            ("2TiB", 2 << 40),
            ("7B", 7),
            ("7 bytes", 7),
            ("1GiB 512MiB", 3 << 29),
            ("0", 0),
        ] {
            assert_eq!(bytes(text), Ok(size), "{text}");
        }
    }

    #[test]
    fn what_is_no_size_is_refused_with_the_text_and_what_it_takes() {
        for (text, said) in [
            ("", "\"4GiB\""),
            ("MB", "\"4GiB\""),
            ("-1MB", "\"4GiB\""),
            ("512 parrots", "\"4GiB\""),
            ("512 Mbit", "\"4GiB\""),
            ("512é", "\"4GiB\""),
            ("512", "needs a unit"),
            ("0,5GB", "decimal point"),
            ("0.1B", "less than a byte"),
            ("99999999999999TiB", "is too large"),
        ] {
            let error = bytes(text).unwrap_err();
            assert!(error.contains(&format!("`{text}`")) && error.contains(said), "{text}: {error}");
        }
    }

    #[test]
    fn an_actions_memory_is_in_megabytes_of_1024_kilobytes_and_its_time_in_milliseconds() {
        for (text, mb) in [
            ("512", 512),
            ("512MB", 512),
            ("512MiB", 512),
            ("1g", 1_024),
            ("1 GB", 1_024),
            ("0.5GB", 512),
            ("0.3g", 307),
        ] {
            assert_eq!(megabytes(text), Ok(mb), "{text}");
        }
        assert!(megabytes("100k").unwrap_err().contains("less than a megabyte"));
        assert!(megabytes("0.5").unwrap_err().contains("needs a unit"));
        for (text, ms) in [("60000", 60_000), ("1m 30s", 90_000), ("1.5s", 1_500), ("0s", 0)] {
            assert_eq!(milliseconds(text), Ok(ms), "{text}");
        }
        assert!(milliseconds("20us").unwrap_err().contains("less than a millisecond"));
        assert!(milliseconds("-1").is_err() && milliseconds("1e3").is_err());
    }
}
