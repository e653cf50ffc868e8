//! Sets up the filter and format of the agent's log on standard error.
//!
//! Any message or field may quote a function, so both formats escape what could command a terminal or forge a line.

use std::env::{self, VarError};
use std::fmt;
use std::io::{self, IsTerminal as _, Write, stderr};

use embermesh_types::text;
use tracing::field::{Field, Visit};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultVisitor, FormatFields, Writer};

use crate::commands::cli::LogFormat;
use crate::commands::output::{harmless, visible};

const VARIABLE: &str = "EMBERMESH_LOG";
const DEFAULT: &str = "info,chitchat=warn,h2=warn,hyper=warn,tonic=warn";
/// Prefixes of the known log targets. A filter that names such a target without a level enables all its levels.
const SOURCES: [&str; 7] = ["embermesh", "bollard", "chitchat", "h2", "hyper", "tonic", "tower"];
/// Crates whose lines count as the node's, each with the module of `embermesh_node` that names it too.
const NODE_CRATES: [(&str, &str); 3] =
    [("embermesh_engine", "::containers"), ("embermesh_gossip", "::gossip"), ("embermesh_store", "::store")];

pub(crate) fn to_stderr(format: LogFormat) -> Result<(), String> {
    let wanted = match env::var(VARIABLE) {
        Ok(wanted) => wanted,
        Err(VarError::NotPresent) => String::new(),
        Err(VarError::NotUnicode(odd)) => return Err(format!("{VARIABLE}: {odd:?} is not UTF-8")),
    };
    let filter = filter(text::unquoted(&wanted)).map_err(|why| format!("{VARIABLE}: {why}"))?;
    // Drop lines that can't be written. Reporting the failure on stderr would panic in the thread that logs.
    let logs = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    match format {
        LogFormat::Text => logs.with_writer(stderr).with_ansi(stderr().is_terminal()).fmt_fields(TextFields).init(),
        LogFormat::Json => logs.with_writer(|| JsonLines).json().init(),
    }
    Ok(())
}

/// The default format of fields, with their values escaped. The colours around the values stay.
struct TextFields;

impl<'w> FormatFields<'w> for TextFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut visitor = Escaping(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct Escaping<'w>(DefaultVisitor<'w>);

impl Visit for Escaping<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.record_debug(field, &format_args!("{}", visible(&format!("{value:?}"))));
    }
}

/// Standard error, for one whole line of JSON at a time. JSON itself escapes only C0.
struct JsonLines;

impl Write for JsonLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        stderr().write_all(harmless(&String::from_utf8_lossy(line)).as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        stderr().flush()
    }
}

/// Validates and builds the log filter. tracing treats any unknown word as a target, so an unchecked typo in a level
/// would disable all logging.
fn filter(wanted: &str) -> Result<EnvFilter, String> {
    let parts = wanted.split(',').map(str::trim).filter(|part| !part.is_empty());
    let parts = parts.map(part).collect::<Result<Vec<_>, _>>()?;
    // Of two parts with one target, the later counts.
    let implied = parts.iter().flat_map(|part| for_node_crates(part));
    let all = implied.chain(parts.iter().cloned()).collect::<Vec<_>>().join(",");
    let all = if all.is_empty() { DEFAULT.to_owned() } else { all };
    EnvFilter::try_new(all).map_err(|_| wrong(wanted))
}

fn for_node_crates(part: &str) -> impl Iterator<Item = String> {
    let rest = part.strip_prefix("embermesh_node");
    NODE_CRATES.iter().filter_map(move |(name, module)| {
        let rest = rest?;
        Some(format!("{name}{}", if rest.starts_with("::") { rest.strip_prefix(module)? } else { rest }))
    })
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
            ("embermesh_store:debug", "embermesh_store=debug"),
            ("embermesh-store = DEBUG", "embermesh_store=debug"),
            ("embermesh_gossip=trace", "embermesh_gossip=trace"),
            ("embermesh_store", "embermesh_store=trace"),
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
    fn a_level_for_the_node_holds_for_its_crates_unless_they_have_their_own() {
        let parts = |wanted| filter(wanted).unwrap().to_string().split(',').map(str::to_owned).collect::<Vec<_>>();
        let all = parts("embermesh_store=off,embermesh_node=debug");
        for part in ["embermesh_node=debug", "embermesh_engine=debug", "embermesh_store=off"] {
            assert!(all.iter().any(|own| own == part) && all.len() == 4, "{all:?}");
        }
        let docker = parts("embermesh_node::containers::docker=trace");
        assert_eq!(docker[1..], ["embermesh_engine::docker=trace"]);
    }

    #[test]
    fn what_is_no_level_is_refused_and_never_means_silence() {
        for wanted in ["verbose", "embermesh_node=verbose", "embermesh_node=", "info;debug", "true", "info debug"] {
            let error = filter(wanted).unwrap_err();
            assert!(error.contains("write error, warn, info"), "{wanted}: {error}");
        }
    }
}
