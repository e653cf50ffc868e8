//! `embermesh key`: the API keys of a secured mesh.

use embermesh_node::security::api_keys::views::{CreatedKey, KeyList, KeyRequest, KeyView, RevokedKey};
use serde_json::json;

use super::connect::Environment;
use super::context::file::Contexts;
use super::{CommandError, Exit, referrers};
use crate::commands::cli::key::KeyCommand;
use crate::commands::client::{Client, encoded};
use crate::commands::output::{Output, table, utc};

const KEYS: &str = "/mesh/v1/keys";

pub(super) async fn run(
    client: &Client,
    environment: &Environment,
    command: KeyCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        KeyCommand::Create { namespace, rights, read_only, visit, comment } => {
            let rights = rights.into_iter().filter(|_| !read_only && visit.is_empty()).collect();
            let visit = visit.iter().map(|name| name.trim().to_owned()).collect();
            create(client, &KeyRequest { namespace, rights, visit, comment: comment.unwrap_or_default() }, output).await
        }
        KeyCommand::List => list(client, output).await,
        KeyCommand::Revoke { id } => {
            revoke(client, environment, id.split_once(':').map_or(&id, |(id, _secret)| id), output).await
        }
        KeyCommand::Ca => {
            let answer = client.get("/ca.pem").await?;
            let pem = String::from_utf8_lossy(&answer.body);
            output.answer(json!({"ca": pem}).to_string().as_bytes(), || pem.trim_end().to_owned())?;
            Ok(Exit::Ok)
        }
    }
}

/// Only the key goes to standard output, for `KEY=$(embermesh key create)`.
async fn create(client: &Client, request: &KeyRequest, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.post(KEYS, request).await?;
    let CreatedKey { view, key, ca_pin, unconfirmed } = answer.parse()?;
    output.answer(&answer.body, || key)?;
    output.remark(&format!("This key of `{}` ({}) is shown only now. To use it:", view.namespace, rights(&view)));
    if view.visit.is_empty() {
        let ca = ca_pin.map(|pin| format!(" EMBERMESH_CA={pin}")).unwrap_or_default();
        output.remark(&format!("  export EMBERMESH_API=HOST EMBERMESH_AUTH=KEY{ca}"));
    } else {
        output.remark("  paste it into the form of the service, or send it as X-Embermesh-Key");
    }
    if !unconfirmed.is_empty() {
        output.remark(&format!("note: {} did not confirm the key, and will learn it later", unconfirmed.join(", ")));
    }
    Ok(Exit::Ok)
}

async fn list(client: &Client, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = client.get(KEYS).await?;
    let rows = answer.parse::<KeyList>()?.keys.into_iter().map(|key| {
        let rights = rights(&key);
        vec![key.id, key.namespace, rights, utc(key.created_at_ms), key.node_id, key.comment]
    });
    output.answer(&answer.body, || table(&["ID", "NAMESPACE", "RIGHTS", "CREATED", "NODE", "COMMENT"], rows))?;
    Ok(Exit::Ok)
}

async fn revoke(
    client: &Client,
    environment: &Environment,
    id: &str,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let path = format!("{KEYS}/{}", encoded(id));
    let answer = client.delete(&path).await?;
    let RevokedKey { id, unconfirmed } = answer.parse()?;
    output.answer(&answer.body, || format!("revoked key {id}"))?;
    let saved = environment.contexts_file.as_deref().and_then(|file| Contexts::load(file).ok()).unwrap_or_default();
    let users = saved.contexts.iter().filter(|(_, context)| context.key_id() == Some(id.as_str()));
    referrers::warn(&format!("key {id} is revoked"), users.map(|(name, _)| format!("context {name}")), output);
    if unconfirmed.is_empty() {
        return Ok(Exit::Ok);
    }
    let nodes = unconfirmed.join(", ");
    output.remark(&format!("{nodes} did not confirm, and may still accept the key: repeat this command to check"));
    Ok(Exit::Unavailable)
}

fn rights(key: &KeyView) -> String {
    if !key.visit.is_empty() {
        return format!("visit {}", key.visit.join(","));
    }
    let names: Vec<_> = key.rights.iter().map(|right| right.as_str()).collect();
    if names.is_empty() { "read-only".to_owned() } else { names.join(",") }
}
