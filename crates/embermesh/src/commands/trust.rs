//! `token`, `eject`, `rotate`, `backup` and `trust`.

use std::path::Path;

use embermesh_node::security::trust::views::{Changed, NewToken, NodeRequest, RotateRequest, TrustView};
use embermesh_node::security::trust::{Token, TokenTerms};
use hyper::StatusCode;
use serde_json::json;

use super::{CommandError, Exit};
use crate::agent::enrol::join_line;
use crate::commands::cli::trust::{SecurityCommand, TokenCommand, TrustCommand};
use crate::commands::client::{Client, ClientError, encoded};
use crate::commands::output::{Output, details, table, utc};
use crate::commands::question;
use crate::commands::secret_file::SecretFile;

const TRUST: &str = "/mesh/v1/trust";

pub(super) async fn run(
    client: &Client,
    command: SecurityCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let (path, done, body) = match command {
        SecurityCommand::Token { command, create } => {
            return token(client, command.unwrap_or(TokenCommand::Create(create)), output).await;
        }
        SecurityCommand::Backup { file, password_file: Some(password_file), new_folder, .. } => {
            return Box::pin(super::backup::save(client, &file, &password_file, new_folder, output)).await;
        }
        SecurityCommand::Backup { file, overwrite, .. } => return backup(client, &file, overwrite, output).await,
        SecurityCommand::Trust(TrustCommand::Status) => return status(client, output).await,
        SecurityCommand::Eject { node_id, yes } => {
            super::volume::ask_before_ejection(client, &node_id, yes, output).await?;
            let path = if yes { "eject" } else { "eject?keep_ca=true" };
            (path, format!("{node_id} is ejected"), json!(NodeRequest { node_id }))
        }
        SecurityCommand::Rotate { certificates } => {
            let also = if certificates { ", and all nodes renew their certificates" } else { "" };
            ("rotate", format!("the gossip key has changed{also}"), json!(RotateRequest { certificates }))
        }
        SecurityCommand::Trust(TrustCommand::AddIssuer { node_id }) => {
            ("issuers", format!("{node_id} is an issuer"), json!(NodeRequest { node_id }))
        }
        SecurityCommand::Trust(TrustCommand::Seal) => ("seal", "the mesh refuses plaintext".to_owned(), json!({})),
    };
    let answer = match client.post(&format!("{TRUST}/{path}"), &body).await {
        Err(ClientError::Api { status: StatusCode::PRECONDITION_FAILED, error, .. }) => {
            output.remark(&format!("warning: {error}"));
            if question::goes_on() != Some(true) {
                return Err(CommandError::Conflict("no node was ejected: to go on, repeat this with --yes".to_owned()));
            }
            client.post(&format!("{TRUST}/eject"), &body).await?
        }
        answer => answer?,
    };
    let Changed { unconfirmed, new_ca_pin } = answer.parse()?;
    output.answer(&answer.body, || done)?;
    if !unconfirmed.is_empty() {
        output.remark(&format!("note: not yet confirmed by {}; nodes catch up by themselves", unconfirmed.join(", ")));
    }
    if let Some(pin) = new_ca_pin {
        output.remark(&format!(
            "note: the node was an issuer, so the mesh has a new CA. Earlier tokens and backups are void, and clients \
             need the new trust/ca.pem or its pin: {pin}"
        ));
    }
    Ok(Exit::Ok)
}

async fn token(client: &Client, command: TokenCommand, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    match command {
        TokenCommand::Create(args) => {
            let answer = client.post(&format!("{TRUST}/tokens"), &TokenTerms::from(args.terms)).await?;
            let NewToken { token, address, uses, expires_ms, .. } = answer.parse()?;
            output.answer(&answer.body, || if args.quiet { token } else { join_line(address, &token) })?;
            if !args.quiet {
                output.remark(&format!("note: the token admits {uses} node(s) until {}", utc(expires_ms)));
            }
        }
        TokenCommand::List => {
            let TrustView { tokens, .. } = client.get(TRUST).await?.parse()?;
            let rows =
                tokens.iter().map(|token| vec![token.id.clone(), token.uses_left.to_string(), utc(token.expires_ms)]);
            output.answer(json!({"tokens": tokens}).to_string().as_bytes(), || {
                table(&["ID", "USES LEFT", "EXPIRES"], rows)
            })?;
        }
        TokenCommand::Revoke { id } => {
            let id = id.parse().map_or(id, |token: Token| token.id());
            let path = format!("{TRUST}/tokens/{}", encoded(&id));
            let answer = client.delete(&path).await?;
            output.answer(&answer.body, || format!("token {id} is revoked"))?;
        }
    }
    Ok(Exit::Ok)
}

/// Prints the line with which that many hosts join.
pub(super) async fn invite(client: &Client, hosts: usize, output: &mut Output<'_>) -> Result<(), CommandError> {
    let terms = TokenTerms { uses: hosts, ..TokenTerms::default() };
    let NewToken { token, address, expires_ms, .. } = client.post(&format!("{TRUST}/tokens"), &terms).await?.parse()?;
    let line = join_line(address, &token);
    output.remark(&format!("To add {hosts} host(s), run this there before {}:\n\n  {line}\n", utc(expires_ms)));
    Ok(())
}

async fn status(client: &Client, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.get(TRUST).await?;
    let view: TrustView = answer.parse()?;
    let state = match (view.ejected, view.open) {
        (true, _) => "this node was ejected",
        (_, true) => "takes plaintext from the nodes of the open mesh; see `embermesh doctor`",
        _ => "secured",
    };
    let about = details([
        ("mesh", state.to_owned()),
        ("CA pin", view.ca_pin),
        ("gossip key id", view.gossip_key_id),
        ("certificate until", utc(view.certificate_expires_ms)),
    ]);
    let rows = view.nodes.into_iter().map(|node| vec![node.node_id, node.role, node.instance]);
    output.answer(&answer.body, || format!("{about}\n\n{}", table(&["NODE", "ROLE", "INSTANCE"], rows)))?;
    Ok(Exit::Ok)
}

async fn backup(client: &Client, file: &Path, overwrite: bool, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    if file.is_dir() || file.as_os_str().as_encoded_bytes().ends_with(b"/") {
        let why = format!("{} is a folder: for a backup of the whole mesh, add --password-file FILE", file.display());
        return Err(CommandError::Usage(why));
    }
    let answer = client.get(&format!("{TRUST}/backup")).await?;
    if file == Path::new("-") {
        output.line(&String::from_utf8_lossy(&answer.body))?;
    } else if file.exists() && !overwrite {
        return Err(CommandError::Conflict(format!("{} exists: replace it with --overwrite", file.display())));
    } else {
        let written = SecretFile::prepare(file).and_then(|file| file.write(&answer.body));
        written.map_err(|error| CommandError::Input(format!("{} can't be written: {error}", file.display())))?;
    }
    output
        .remark("note: the backup holds the CA's private key, unencrypted. Keep it off this host, and keep it secret");
    output.remark("note: it has no apps and no data. With --password-file, a backup has the whole mesh");
    Ok(Exit::Ok)
}
