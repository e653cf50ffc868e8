//! `secret set|list|delete`.

use std::io::{self, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;

use embermesh_types::deploy_api::{SECRET_MAX_BYTES, SecretView, Secrets};
use embermesh_types::text;
use embermesh_types::variables::names_volume;
use nix::poll::{PollFd, PollFlags, poll};
use ratatui::termion::input::TermRead as _;
use ratatui::termion::raw::IntoRawMode as _;
use serde_json::json;

use super::{CommandError, Exit, Parts};
use crate::commands::cli::secret::{SecretArgs, SecretCommand};
use crate::commands::client::{Client, encoded};
use crate::commands::output::{Output, stdio, table, utc};

/// Input that follows a line within this time was pasted with it.
const PASTE_MS: u8 = 100;

pub(super) async fn run(
    client: &Client,
    command: SecretCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        SecretCommand::Set { args, force } => {
            let path = path_of(&args)? + if force { "?force=true" } else { "" };
            let all: Secrets = client.get(&self::path(&args.place.namespace)).await?.parse()?;
            let present = all.secrets.iter().find(|it| it.name == args.name);
            if let Some(SecretView { name, actions, .. }) = present.filter(|it| !it.actions.is_empty()) {
                let mut users = actions.clone();
                users.sort();
                output.remark(&format!("note: this replaces the value of {name} for {}", users.join(", ")));
            }
            let value =
                read_value(&args.name).map_err(|why| CommandError::Input(format!("the secret was not set: {why}")))?;
            if names_volume(&value) {
                output.remark("warning: a secret gets `$EMBERMESH_VOLUME` as plain text: give that path with --env");
            }
            let set_at = present.map(|it| utc(it.updated_ms));
            let answer = client.put(&path, &json!({"value": value})).await?;
            let SecretView { name, actions, .. } = answer.parse()?;
            let earlier = Parts::of(&json!({"secret": {"set_at": set_at}}));
            earlier.tell_removed(&Parts::default(), &format!("secret {name}"), output);
            output.answer(&answer.body, || match actions.is_empty() {
                true => format!("set secret {name}; give it to an action with --secret {name}"),
                false => format!("set secret {name}; new containers of {} get it", actions.join(", ")),
            })?;
        }
        SecretCommand::List(place) => {
            let answer = client.get(&path(&place.namespace)).await?;
            let row =
                |it: SecretView| vec![it.name, utc(it.updated_ms), it.key.unwrap_or_default(), it.actions.join(", ")];
            let rows = answer.parse::<Secrets>()?.secrets.into_iter().map(row);
            output.answer(&answer.body, || table(&["SECRET", "UPDATED", "KEY", "ACTIONS"], rows))?;
        }
        SecretCommand::Delete(args) => {
            client.delete(&path_of(&args)?).await?;
            output.answer(json!({"deleted": args.name}).to_string().as_bytes(), || {
                format!("deleted secret {}", args.name)
            })?;
        }
    }
    Ok(Exit::Ok)
}

fn path(namespace: &str) -> String {
    format!("/mesh/v1/namespaces/{}/secrets", encoded(namespace))
}

fn path_of(SecretArgs { name, value, place }: &SecretArgs) -> Result<String, CommandError> {
    if value.is_some() || name.contains('=') {
        let why = "give only the secret's name: a value comes on standard input, since others can see a command line";
        return Err(CommandError::Usage(why.to_owned()));
    }
    Ok(format!("{}/{}", path(&place.namespace), encoded(name)))
}

fn read_value(name: &str) -> io::Result<String> {
    let value = if io::stdin().is_terminal() {
        eprint!("Value of {name}: ");
        let typed = read_hidden();
        eprintln!();
        typed?
    } else {
        let mut bytes = Vec::new();
        // Enough to see that a value in UTF-32 is too long.
        stdio::stdin().take(5 * SECRET_MAX_BYTES as u64).read_to_end(&mut bytes)?;
        text::decode(bytes).map_err(|_| io::Error::other("its value is no text: encode it as base64"))?
    };
    let line = value.trim_end_matches(['\r', '\n']);
    match if line.contains('\n') { &value } else { line } {
        "" => Err(io::Error::other("no value came on standard input")),
        value if value.len() > SECRET_MAX_BYTES => {
            Err(io::Error::other(format!("its value has more than {SECRET_MAX_BYTES} bytes")))
        }
        value => Ok(value.to_owned()),
    }
}

fn read_hidden() -> io::Result<String> {
    let mut terminal = ratatui::termion::get_tty()?.into_raw_mode()?;
    let line = terminal.read_line()?.unwrap_or_default();
    // The rest must not reach the shell.
    let (mut rest, mut has_more) = ([0; 4096], false);
    while poll(&mut [PollFd::new(terminal.as_fd(), PollFlags::POLLIN)], PASTE_MS)? > 0
        && let bytes @ 1.. = terminal.read(&mut rest)?
    {
        has_more |= !rest[..bytes].trim_ascii().is_empty();
    }
    if has_more { Err(io::Error::other("its value has several lines: give it with `< FILE`")) } else { Ok(line) }
}
