//! Finds the values of a command line that other tools read differently. An option's value name says what it counts, so
//! a new option needs no code here. The node judges a schedule's timing.

use std::{env, fs};

use clap::{ArgMatches, Command};
use embermesh_host::clock::wall_ms;
use embermesh_node::config::doubt::{Doubt, Quantity};
use embermesh_types::annotations::{CUSTOM_OPTIONS, OUTBOUND, RAW_HTTP, REQUIRE_AUTH, RETRY_BACKOFF, WEB_EXPORT};
use embermesh_types::event_api::Timing;
use embermesh_types::json::Json;
use embermesh_types::text::as_truth;

use super::schedule::{ChangeArgs, ScheduleCommand};
use super::{Cli, OperatorCommand};

/// A double holds every whole number of so many digits.
const EXACT_DIGITS: usize = 15;

/// One warning for each doubtful value of the command and its subcommands.
pub(super) fn of_options(command: &Command, matches: &ArgMatches) -> Vec<String> {
    let below =
        matches.subcommand().and_then(|(name, matches)| Some(of_options(command.find_subcommand(name)?, matches)));
    let mut warnings = below.unwrap_or_default();
    for option in command.get_arguments() {
        let Some(long) = option.get_long() else { continue };
        let given = matches.try_get_raw(option.get_id().as_str()).ok().flatten();
        let texts = Vec::from_iter(given.into_iter().flatten().filter_map(|text| text.to_str()));
        let value_name = option.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());
        let quantity = match (long, value_name) {
            ("param" | "annotation", _) => {
                let warning = |&[key, text]: &[&str; 2]| {
                    let doubt = if long == "param" { of_json(text) } else { of_annotation(key, text) };
                    Some(doubt?.warning(&format!("--{long} {key}"), text))
                };
                warnings.extend(texts.as_chunks().0.iter().filter_map(warning));
                continue;
            }
            ("every", _) => continue,
            (_, Some("N" | "N,…")) => Quantity::Count,
            (_, Some("SIZE")) => Quantity::Bytes,
            (_, Some("MB")) => Quantity::Megabytes,
            (_, Some("DURATION")) => Quantity::Duration,
            (_, Some("MS")) => Quantity::Milliseconds,
            _ => continue,
        };
        for warning in texts.iter().filter_map(|text| Some(quantity.doubt(text)?.warning(&format!("--{long}"), text))) {
            // A global option is at every level.
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

impl Cli {
    /// A warning if a new schedule has no zone, and this host is not in UTC.
    pub(crate) fn zoneless_warning(&self) -> Option<String> {
        let super::Command::Operator(OperatorCommand::Schedule(ScheduleCommand::Create { change, .. })) = &self.command
        else {
            return None;
        };
        let ChangeArgs { cron, every, at, timezone, start, stop, .. } = change.clone();
        let zone = env::var("TZ").ok().or_else(|| Some(fs::read_link("/etc/localtime").ok()?.to_str()?.to_owned()))?;
        let zone = zone.trim_start_matches(':').rsplit("zoneinfo/").next()?;
        embermesh_node::zoneless_warning(&Timing { cron, every, at, timezone, start, stop }, zone, wall_ms())
    }
}

fn of_annotation(key: &str, text: &str) -> Option<Doubt> {
    match key {
        RETRY_BACKOFF => Quantity::Milliseconds.doubt(text),
        // As in OpenWhisk, these take no word for a boolean: `web-export yes` exports nothing.
        CUSTOM_OPTIONS | OUTBOUND | RAW_HTTP | WEB_EXPORT => of_truth(text),
        REQUIRE_AUTH if as_truth(text) == Some(false) => of_truth(text),
        _ if as_truth(text).is_some() => None,
        _ => of_json(text),
    }
}

/// The doubt about a word such as `False` or `no`.
fn of_truth(text: &str) -> Option<Doubt> {
    let truth = as_truth(text).filter(|_| Json::parse(text).is_err())?;
    Some(Doubt {
        read_as: "text".to_owned(),
        but: format!("YAML reads the boolean {truth}"),
        write: [format!("`'\"{text}\"'`"), format!("`{truth}`")],
    })
}

/// The doubt about a parameter's value, which is JSON if it can be and else text.
fn of_json(text: &str) -> Option<Doubt> {
    if ["true", "false"].iter().any(|word| word.eq_ignore_ascii_case(text)) {
        return of_truth(text);
    }
    let digits = text.trim_prefix('-');
    let (is_whole, quoted) = (digits.bytes().all(|b| b.is_ascii_digit()), format!("`'\"{text}\"'`"));
    let number = text.parse::<f64>().ok().filter(|_| digits.starts_with(|c: char| c.is_ascii_digit()))?;
    if Json::parse(text).is_err() {
        return is_whole.then(|| Doubt {
            read_as: "text, since a number in JSON has no leading zeros".to_owned(),
            but: "YAML reads a number".to_owned(),
            write: [quoted, format!("`{}{:0>1}`", &text[..text.len() - digits.len()], digits.trim_start_matches('0'))],
        });
    }
    if is_whole {
        return (digits.len() > EXACT_DIGITS && number.to_string() != text).then(|| Doubt {
            read_as: "a number, which JavaScript rounds to the nearest double".to_owned(),
            but: "as text it keeps all its digits".to_owned(),
            write: ["it in a --param-file".to_owned(), quoted],
        });
    }
    let loses_zeros = digits.split_once('.').is_some_and(|(_, decimals)| {
        // 100.00 is a price.
        decimals.len() > 1
            && decimals != "00"
            && decimals.ends_with('0')
            && decimals.bytes().all(|b| b.is_ascii_digit())
    });
    // Such as the commit 1234e56.
    let is_like_a_hash = digits.len() >= 6 && digits.bytes().all(|b| b.is_ascii_hexdigit());
    let plain = if number.is_finite() { format!("`{number:?}`") } else { "it in a --param-file".to_owned() };
    (loses_zeros || is_like_a_hash).then(|| Doubt {
        read_as: format!("the number {number:?}"),
        but: "as a version or an id it is text".to_owned(),
        write: [plain, quoted],
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn each_doubtful_value_of_a_command_line_gets_one_warning() {
        for (line, doubted) in [
            ("action create f f.py -m 1G -t 300 --retries 010", "--memory --timeout --retries"),
            ("action create f f.py -m 512MB -t 30s --env VERSION 1.10 -p n 10 -p x 1.0 -p y=-0.25 -p z 1e3", ""),
            ("invoke f -p version 1.10 -p zip=01234 -p commit 1234e56", "--param --param --param"),
            ("invoke f -p id 9007199254740993 -p id 9007199254740992 -p ip 10.0.0.10 -p v \"1.10\"", "--param"),
            ("invoke f -p debug False -p on true -p country no -p price 100.00", "--param"),
            ("action update f -a web-export yes -a async-retry-backoff 5", "--annotation --annotation"),
            ("action update f -a provide-api-key no -a final yes -a require-whisk-auth True", ""),
            ("action update f -a require-whisk-auth no", "--annotation"),
            ("action update f -a final false -a raw-http 0 -a idempotent True -a async-retry-backoff 5s", ""),
            ("--request-timeout 1.000s action list", "--request-timeout"),
            ("limits set shop --code 1GB --memory 1GB", "--code"),
            ("agent --memory 4G", "--memory"),
        ] {
            let (cli, _) = Cli::read(["embermesh"].into_iter().chain(line.split(' ')).map(Into::into)).unwrap();
            let named = Vec::from_iter(cli.warnings.iter().filter_map(|warning| warning.split(' ').next()));
            assert_eq!(named.join(" "), doubted, "{:?}", cli.warnings);
        }
    }
}
