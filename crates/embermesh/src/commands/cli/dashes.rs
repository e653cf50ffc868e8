//! Refuses `-` for a path that can't be a standard stream, so that no command makes or reads a file of that name.

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{ArgMatches, Command};

/// The options, and the commands' `file` arguments, that take `-` for standard input or output.
const OPTIONS: [&str; 2] = ["param_file", "password_file"];
const COMMANDS: [&str; 6] = ["backup", "example", "export", "fill", "import", "save"];

pub(super) fn check(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let takes_it = OPTIONS.contains(&id) || (id == "file" && COMMANDS.contains(&command.get_name()));
        let mut paths = matches.try_get_many::<PathBuf>(id).ok().flatten().into_iter().flatten();
        if !takes_it && paths.any(|path| path == Path::new("-")) {
            let why =
                format!("`{argument}` can't be standard input or output: name a path, or write ./- for that name\n");
            return Err(clap::Error::raw(ErrorKind::InvalidValue, why));
        }
    }
    let below = matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    below.map_or(Ok(()), |(command, matches)| check(command, matches))
}

#[cfg(test)]
mod tests {
    use super::super::Cli;

    fn error_of(line: &str) -> Option<String> {
        Cli::read(["embermesh"].into_iter().chain(line.split(' ')).map(Into::into)).err().map(|error| error.to_string())
    }

    #[test]
    fn a_dash_is_a_standard_stream_or_is_refused() {
        for line in [
            "backup saved --password-file -",
            "backup -",
            "restore -",
            "join host --token-file -",
            "export -",
            "import -",
            "volume save web -",
            "volume fill web -",
            "invoke f -P -",
            "chaos example takeover -",
            "agent --history ./-",
        ] {
            assert_eq!(error_of(line), None, "{line}");
        }
        for line in [
            "init --token-file -",
            "agent --history -",
            "agent --data-dir -",
            "doctor --config -",
            "chaos run --report -",
            "chaos check run --timeline -",
        ] {
            assert!(error_of(line).is_some_and(|error| error.contains("./-")), "{line}");
        }
    }
}
