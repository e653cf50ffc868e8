//! Finds the options that a command accepts but has no use for. They get a note, since scripts may pass them to every
//! command.

use std::time::Duration;

use super::trust::{EnrolCommand, JoinArgs};
use super::{ActionCommand, ActivationCommand, ChaosCommand, Cli, Command, Fault, Format, OperatorCommand};

const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl Cli {
    /// One note for each such option. `is_set` says whether an environment variable has a value.
    pub(crate) fn ignored(&self, is_set: impl Fn(&str) -> bool) -> Vec<String> {
        let mut notes = Vec::new();
        let mut note = |options: &[(&str, bool)], why: &str| {
            let given = options.iter().filter(|(_, is_given)| *is_given);
            notes.extend(given.map(|(option, _)| format!("{option} is ignored: {why}")));
        };
        let (target, as_json) = (&self.target, self.target.format == Format::Json);
        let of_client = [
            ("--auth", target.auth.is_some()),
            ("--ca", target.ca.is_some()),
            ("--context", target.context.is_some()),
            ("--request-timeout", target.request_timeout != DEFAULT_REQUEST_TIMEOUT),
        ];
        let node = [("--api", target.api.is_some()), ("EMBERMESH_API", is_set("EMBERMESH_API"))];
        let own_mesh = "this command starts a temporary mesh of its own, and calls no other node";
        match &self.command {
            Command::Agent(_) => {
                note(&of_client, "it is for commands that call a node");
                note(&[("--output", as_json)], "--log-format json changes the agent's log");
            }
            Command::Enrol(command) => {
                let is_restore = matches!(command, EnrolCommand::Restore(_));
                let unused =
                    of_client.map(|(option, is_given)| (option, is_given && !(is_restore && option == "--context")));
                note(&unused, "it is for commands that call a node");
                let (launch, agent) = (command.launch(), &command.launch().agent);
                note(&[("--insecure", agent.insecure)], "this command makes a secured node");
                let unsaved = [
                    ("--log-format", agent.log_format.is_some()),
                    ("--enable-fault-injection", agent.enable_fault_injection),
                ];
                if !launch.foreground {
                    note(&unsaved, "it is not saved for a node in the background, and needs --foreground");
                }
                let has_two =
                    matches!(command, EnrolCommand::Join(JoinArgs { token: Some(_), token_file: Some(_), .. }));
                note(&[("TOKEN", has_two)], "--token-file is read instead");
            }
            // It refuses --api itself.
            Command::Bench(_) => note(&[&of_client[..], &node[1..]].concat(), own_mesh),
            Command::Operator(OperatorCommand::Chaos(ChaosCommand::Run(args))) => {
                if !args.running {
                    note(&[&of_client[..], &node[..]].concat(), &format!("without --running {own_mesh}"));
                }
            }
            Command::Demo(_)
            | Command::Operator(OperatorCommand::Chaos(ChaosCommand::Sweep(_) | ChaosCommand::Shrink(_))) => {
                note(&[&of_client[..], &node[..]].concat(), own_mesh);
            }
            Command::Operator(OperatorCommand::Chaos(
                ChaosCommand::Check(_) | ChaosCommand::Compare { .. } | ChaosCommand::Example { .. },
            )) => {
                note(&[&of_client[..], &node[..1]].concat(), "this command reads files, and calls no node");
            }
            Command::Operator(OperatorCommand::Chaos(ChaosCommand::Inject(args))) => {
                let is_no_fault = matches!(args.fault, Fault::Show | Fault::Heal);
                note(&[("--for", is_no_fault && args.duration.is_some())], "this command injects no fault");
            }
            Command::Operator(OperatorCommand::Action(ActionCommand::Get(args))) => {
                note(&[("--output", as_json && args.url)], "--url prints the bare URL");
                note(&[("--output", as_json && args.code)], "--code prints the bare code");
            }
            Command::Operator(OperatorCommand::Activation(command)) => {
                let (name, place) = match command {
                    ActivationCommand::List(args) => (&args.name, &args.page.place),
                    ActivationCommand::Poll(args) => (&args.name, &args.place),
                    _ => return notes,
                };
                let differs = |named: &str| named != "_" && place.namespace != "_" && named != place.namespace;
                note(
                    &[("--namespace", name.as_ref().is_some_and(|name| differs(&name.namespace)))],
                    "--name has another",
                );
            }
            Command::Completions { .. } | Command::Swap(_) | Command::Operator(_) => {}
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_option_that_a_command_ignores_is_named() {
        for (line, ignored) in [
            ("members --api h --auth k --ca c --request-timeout 1s -o json", ""),
            ("agent --api 127.0.0.1:1", ""),
            ("agent --auth k --ca c --request-timeout 1s -o json", "--auth --ca --request-timeout --output"),
            (
                "init --insecure --log-format json --enable-fault-injection",
                "--insecure --log-format --enable-fault-injection",
            ),
            ("init --foreground --log-format json -o json", ""),
            ("join h t --token-file f", "TOKEN"),
            ("demo --api h -o json", "--api EMBERMESH_API"),
            ("bench --auth k", "--auth EMBERMESH_API"),
            ("--api h chaos run", "--api EMBERMESH_API"),
            ("chaos check f --api h", "--api"),
            ("chaos inject heal --for 1s", "--for"),
            ("action get a --url -o json", "--output"),
            ("activation list --name /a/f --namespace b", "--namespace"),
        ] {
            let (cli, _) = Cli::read(["embermesh"].into_iter().chain(line.split(' ')).map(Into::into)).unwrap();
            let notes = cli.ignored(|_| true);
            let named: Vec<_> = notes.iter().filter_map(|note| note.split(' ').next()).collect();
            assert_eq!(named.join(" "), ignored, "{line}");
        }
    }
}
