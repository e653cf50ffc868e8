//! Sets up the filter and format of the agent's log on standard error.

use std::env::{self, VarError};
use std::io::{IsTerminal as _, stderr};

use embermesh_types::text;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::cli::LogFormat;

const VARIABLE: &str = "EMBERMESH_LOG";
const DEFAULT: &str = "info,chitchat=warn,h2=warn,hyper=warn,tonic=warn";
/// Prefixes of the known log targets. A filter that names such a target without a level enables all its levels.
const SOURCES: [&str; 7] = ["embermesh", "bollard", "chitchat", "h2", "hyper", "tonic", "tower"];

pub(crate) fn to_stderr(format: LogFormat) -> Result<(), String> {
    let wanted = match env::var(VARIABLE) {
        Ok(wanted) => wanted,
        Err(VarError::NotPresent) => String::new(),
        Err(VarError::NotUnicode(odd)) => return Err(format!("{VARIABLE}: {odd:?} is not UTF-8")),
    };
    let filter = filter(text::unquoted(&wanted)).map_err(|why| format!("{VARIABLE}: {why}"))?;
    // Drop lines that can't be written. Reporting the failure on stderr would panic in the thread that logs.
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr).log_internal_errors(false);
    match format {
        LogFormat::Text => logs.with_ansi(stderr().is_terminal()).init(),
        LogFormat::Json => logs.json().init(),
    }
    Ok(())
}

/// Validates and builds the log filter. tracing treats any unknown word as a target, so an unchecked typo in a level
/// would disable all logging.
fn filter(wanted: &str) -> Result<EnvFilter, String> {
    let parts = wanted.split(',').map(str::trim).filter(|part| !part.is_empty());
    let parts = parts.map(part).collect::<Result<Vec<_>, _>>()?;
    let all = if parts.is_empty() { DEFAULT.to_owned() } else { parts.join(",") };
    EnvFilter::try_new(all).map_err(|_| wrong(wanted))
}

fn part(text: &str) -> Result<String, String> {
    // Leave span directives for tracing to parse.
    if text.contains('[') {
        return Ok(text.to_owned());
    }
    if let Some(level) = level(text) {
        return Ok(level.to_string());
    }
    let target = |name: &str| name.trim().replace('-', "_");
    let pair = text.split_once('=').or_else(|| text.rsplit_once(':').filter(|(name, _)| !name.ends_with(':')));
    match pair {
        Some((name, word)) => {
            let level = level(word).ok_or_else(|| wrong(text))?;
            Ok(format!("{}={level}", target(name)))
        }
        None if SOURCES.iter().any(|source| text.starts_with(source)) => Ok(target(text)),
        None => Err(wrong(text)),
    }
}

fn level(word: &str) -> Option<LevelFilter> {
    match word.trim().to_ascii_lowercase().as_str() {
        "" => None,
        "warning" => Some(LevelFilter::WARN),
        word => word.parse().ok(),
    }
}

fn wrong(text: &str) -> String {
    format!("`{text}` is no filter: write error, warn, info, debug, trace or off, or e.g. info,embermesh_node=debug")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn levels_are_understood_however_they_are_written() {
        for (wanted, read) in [
            ("debug", "debug"),
            ("Debug", "debug"),
            ("WARNING", "warn"),
            ("off", "off"),
            ("embermesh_node:debug", "embermesh_node=debug"),
            ("embermesh-node = DEBUG", "embermesh_node=debug"),
            ("embermesh_gossip=trace", "embermesh_gossip=trace"),
            ("embermesh_node", "embermesh_node=trace"),
        ] {
            assert_eq!(filter(wanted).unwrap().to_string(), read, "{wanted}");
        }
        let default = filter("").unwrap().to_string();
        assert!(default.contains("info") && default.contains("chitchat=warn"), "{default}");
        assert_eq!(filter(" , ").unwrap().to_string(), default);
        let both = filter("info, embermesh_node=debug,").unwrap().to_string();
        assert!(both.contains("info") && both.contains("embermesh_node=debug"), "{both}");
    }

    #[test]
    fn what_is_no_level_is_refused_and_never_means_silence() {
        for wanted in ["verbose", "embermesh_node=verbose", "embermesh_node=", "info;debug", "true", "info debug"] {
            let error = filter(wanted).unwrap_err();
            assert!(error.contains("write error, warn, info"), "{wanted}: {error}");
        }
    }
}
