//! Keeps the secret texts of a stack in one secret of its namespace, which its revision names.
//!
//! That secret never changes: other values make another one. So a trial does not touch the running revision, and a rollback
//! gets its own values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use embermesh_types::deploy_api::SECRET_MAX_BYTES;
use embermesh_types::service::as_host_label;
use embermesh_types::stack::{Stack, Text};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use super::registry::entity::{Action, Secret};
use super::registry::{Change, RegistryError};
use super::{ActionError, Actions};

/// A younger secret may belong to a deployment at another node.
const UNUSED_AFTER_MS: u64 = 3_600_000;
/// Shorter values, such as `true`, occur in any message.
const LEAST_MASKED_BYTES: usize = 6;

/// The value of such a secret.
#[derive(Serialize, Deserialize)]
struct Values {
    /// The same text keeps its id from one revision to the next, and without this an id would let its readers guess the text.
    salt: String,
    values: BTreeMap<String, String>,
}

impl Actions {
    /// Replaces the stack's secret texts by their ids. `key` is the caller's.
    pub(crate) async fn keep_secrets(
        self: &Arc<Self>,
        (namespace, name): (&str, &str),
        stack: &mut Stack,
        key: Option<String>,
    ) -> Result<(), ActionError> {
        let before = self.registry().get_as::<Action>(namespace, name).ok();
        let earlier = match before.as_ref().and_then(|before| before.stack()) {
            Some(stack) => self.values_of(namespace, stack).await,
            None => None,
        };
        let salt = earlier.as_ref().map_or_else(|| Uuid::new_v4().simple().to_string(), |earlier| earlier.salt.clone());
        let mut values = BTreeMap::new();
        for text in stack.texts_mut() {
            let value = match text {
                Text::Plain(_) => continue,
                Text::Secret { secret } => Some(secret.clone()),
                Text::Kept { kept } => earlier.as_ref().and_then(|earlier| earlier.values.get(kept)).cloned(),
            };
            let value = value.ok_or_else(|| RegistryError::BadService(lacks_secrets()))?;
            let id = format!(
                "{:.16}",
                blake3::keyed_hash(blake3::hash(salt.as_bytes()).as_bytes(), value.as_bytes()).to_hex()
            );
            values.insert(id.clone(), value);
            *text = Text::Kept { kept: id };
        }
        if earlier.is_some_and(|earlier| earlier.values == values) {
            stack.secret = before.and_then(|before| before.stack()?.secret.clone());
            return Ok(());
        }
        let value = json!(Values { salt, values }).to_string();
        if value.len() > SECRET_MAX_BYTES {
            return Err(RegistryError::BadService(format!(
                "the secret values and files of its stack take {} bytes, and {SECRET_MAX_BYTES} are allowed: mount large ones as ordinary files",
                value.len()
            ))
            .into());
        }
        // Random, so that a deployment that fails deletes no secret of another.
        let secret = format!("{}{:.12}", prefix_of(name), Uuid::new_v4().simple().to_string());
        self.put(namespace, &Secret::entry_name(&secret), Change::Secret { value, key }, None, true).await?;
        stack.secret = Some(secret);
        Ok(())
    }

    /// The stack with the values of its secret texts.
    pub(crate) async fn reveal(self: &Arc<Self>, namespace: &str, stack: &Stack) -> Result<Stack, String> {
        let (kept, mut revealed) = (self.values_of(namespace, stack).await, stack.clone());
        for text in revealed.texts_mut() {
            if let Text::Kept { kept: id } = text {
                let value = kept.as_ref().and_then(|kept| kept.values.get(id)).ok_or_else(lacks_secrets)?;
                *text = Text::Secret { secret: value.clone() };
            }
        }
        Ok(revealed)
    }

    /// The values to take out of errors. One that the stack also has in plain text, such as a member's name, stays.
    pub(crate) async fn masked_values(self: &Arc<Self>, action: &Action) -> Vec<String> {
        let Some(stack) = action.stack() else { return Vec::new() };
        let (kept, plain) = (self.values_of(&action.namespace, stack).await, json!(stack).to_string());
        let values = kept.into_iter().flat_map(|kept| kept.values.into_values());
        values.filter(|value| value.len() >= LEAST_MASKED_BYTES && !plain.contains(value)).collect()
    }

    /// Deletes those of the stack's secrets that none of its revisions names. `own` is that of the caller's deployment.
    pub(crate) async fn delete_unused_secrets(self: &Arc<Self>, (namespace, name): (&str, &str), own: &[String]) {
        let present = self.registry().get_as::<Action>(namespace, name).ok();
        let used = BTreeSet::from_iter(present.iter().flat_map(|it| it.revisions()).flat_map(|it| it.secret_names()));
        let prefix = prefix_of(name);
        for secret in self.registry().collection::<Secret>(namespace) {
            let name = secret.shown_name();
            let is_old = self.context.wall_ms().saturating_sub(secret.updated_ms) > UNUSED_AFTER_MS;
            if name.starts_with(&prefix)
                && !used.contains(name)
                && (is_old || own.iter().any(|own| own == name))
                && let Err(error) = self.delete_secret(namespace, name).await
            {
                tracing::debug!(namespace, name, %error, "the secret of a stack's earlier revision stays");
            }
        }
    }

    async fn values_of(self: &Arc<Self>, namespace: &str, stack: &Stack) -> Option<Values> {
        let secret = self.find::<Secret>(namespace, &Secret::entry_name(stack.secret.as_ref()?)).await.ok()?;
        serde_json::from_str(secret.value.as_ref()?).ok()
    }
}

fn prefix_of(stack: &str) -> String {
    format!("{}.env.{:.6}", as_host_label(stack), blake3::hash(stack.as_bytes()).to_hex())
}

fn lacks_secrets() -> String {
    "the secret values of its stack are missing: deploy its Compose file again".to_owned()
}
