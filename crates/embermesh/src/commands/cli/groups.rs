//! Groups the commands by task in `embermesh --help`. clap has only one heading for all commands.

use clap::Command;

/// The first steps come first.
const GROUPS: [(&str, &[&str]); 10] = [
    ("First steps", &["demo", "agent", "deploy", "invoke", "ui"]),
    ("Form a cluster", &["init", "join", "token", "members", "doctor", "swap", "context"]),
    (
        "Run functions and services",
        &["action", "activation", "exec", "forward", "secret", "volume", "schedule", "trigger", "rule", "package"],
    ),
    ("See what happens", &["status", "top", "watch", "usage"]),
    ("Share containers", &["containers", "leases", "intents", "pause", "remove", "veto", "release"]),
    ("Test and measure", &["chaos", "bench"]),
    ("Control access", &["key", "limits", "trust", "rotate", "eject"]),
    ("Take nodes out of service", &["drain", "undrain", "leave", "forget"]),
    ("Back up and restore", &["backup", "restore", "export", "import"]),
    // clap adds `help` at the end.
    ("Get help", &["completions"]),
];

/// Puts the commands into the order of their groups.
pub(super) fn ordered(root: Command) -> Command {
    let names = GROUPS.iter().flat_map(|(_, names)| names.iter());
    names.enumerate().fold(root, |root, (place, name)| root.mut_subcommand(name, |it| it.display_order(place)))
}

/// Lets clap lay out the help, for its columns and line breaks, and adds a heading above each group. The groups stay
/// in one paragraph `Commands:`, where scripts look for them.
pub(super) fn with_headings(root: Command) -> Command {
    let root = ordered(root);
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let mut help = root.clone().render_help().ansi().to_string();
    for (heading, names) in GROUPS {
        let first = format!("\n  {literal}{}{literal:#} ", names[0]);
        // A narrow terminal has the description on the next line.
        if let Some(at) = help.find(&first).or_else(|| help.find(&format!("{}\n", first.trim_end()))) {
            help.insert_str(at, &format!("\n {header}{heading}{header:#}"));
        }
    }
    root.override_help(help)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::cli::Cli;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let mut visible = Vec::from_iter(root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible, "add a new command to GROUPS");
    }

    #[test]
    fn the_help_has_each_command_under_its_heading_at_any_width() {
        for width in [30, 80, 200] {
            let help = with_headings(Cli::command().term_width(width)).render_help().to_string();
            let commands = help.split_once("\nCommands:").unwrap().1.split("\n\n").next().unwrap();
            for (heading, names) in GROUPS {
                let section = commands.split_once(&format!("\n {heading}\n")).unwrap().1;
                let listed = section.lines().map_while(|line| line.strip_prefix("  ")?.split(' ').next());
                assert_eq!(Vec::from_iter(listed.filter(|name| !["", "help"].contains(name))), names, "{help}");
            }
        }
    }

    #[test]
    fn every_way_to_ask_for_help_shows_the_groups_and_a_command_keeps_its_own_help() {
        let help = |line: &str| Cli::read(line.split(' ').map(Into::into)).unwrap_err();
        for (line, code) in [("embermesh --help", 0), ("embermesh -h", 0), ("embermesh help", 0), ("embermesh", 2)] {
            let shown = help(line);
            assert_eq!(shown.exit_code(), code, "{line}");
            for words in ["Commands:\n First steps\n  demo", "--request-timeout", "Exit codes:"] {
                assert!(shown.to_string().contains(words), "{line}: {shown}");
            }
        }
        for line in ["embermesh help action", "embermesh action --help", "embermesh action"] {
            let shown = help(line).to_string();
            assert!(shown.contains("rollback") && !shown.contains("First steps"), "{line}: {shown}");
        }
    }
}
