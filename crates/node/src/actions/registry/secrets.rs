//! A secret is an entry whose only parameter is its value, so it is signed and spread like an action. A secured node
//! encrypts that parameter on the way to its store.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_types::action::{ActionEntry, Collection, KeyValue, Kind};
use embermesh_types::deploy_api::SecretView;
use embermesh_types::json::Json;

use super::{ActionChange, Deleted, Registry, RegistryError, check_name};

/// No action or package can have such a name.
const PREFIX: &str = ".secret.";
const PLAIN: &str = "value";
const SEALED: &str = "sealed";
const NAME_MAX_BYTES: usize = 128;
const MOST_PER_ACTION: usize = 64;

pub(crate) fn entry_name(secret: &str) -> String {
    format!("{PREFIX}{secret}")
}

pub(crate) fn name_of(entry: &ActionEntry) -> &str {
    entry.name.strip_prefix(PREFIX).unwrap_or_default()
}

pub(crate) fn value_of(entry: &ActionEntry) -> Option<String> {
    parameter(entry, PLAIN)
}

pub(crate) fn change_to(value: &str) -> ActionChange {
    ActionChange {
        kind: Some(Kind::Secret),
        parameters: Some(vec![KeyValue::new(PLAIN, Json::of(value))]),
        ..Default::default()
    }
}

impl Registry {
    pub(crate) fn secrets(&self, namespace: &str) -> Vec<SecretView> {
        let view = |secret: &Arc<ActionEntry>| {
            let (name, key) = (name_of(secret).to_owned(), secret.key().map(str::to_owned));
            (name.clone(), SecretView { name, updated_ms: secret.updated_ms, key, actions: Vec::new() })
        };
        let mut views: BTreeMap<_, _> = self.collection(Collection::Secrets, namespace).iter().map(view).collect();
        for action in self.collection(Collection::Actions, namespace) {
            for secret in action.secrets().into_values() {
                views.entry(secret).and_modify(|view| view.actions.push(action.name.clone()));
            }
        }
        views.values_mut().for_each(|view| view.actions.dedup());
        views.into_values().collect()
    }

    /// Deletes a secret that no action uses. Blocks.
    pub(crate) fn delete_secret(&self, namespace: &str, name: &str, now_ms: u64) -> Result<Deleted, RegistryError> {
        let serial = self.serialise();
        let last = self
            .get(namespace, &entry_name(name))
            .ok_or_else(|| RegistryError::not_found(Collection::Secrets, namespace, name))?;
        if let Some(used) =
            self.secrets(namespace).into_iter().find(|view| view.name == name && !view.actions.is_empty())
        {
            return Err(RegistryError::SecretInUse { name: used.name, actions: used.actions.join(", ") });
        }
        let tombstones = vec![self.tombstone(&last, now_ms)?];
        self.write(&serial, &tombstones)?;
        Ok(Deleted { last, tombstones })
    }

    /// The revisions of an action and of its secrets. A container is adopted only while they are the same.
    pub(crate) fn revision_label(&self, action: &ActionEntry) -> String {
        let secrets =
            action.secrets().into_values().filter_map(|secret| self.get_any(&action.namespace, &entry_name(&secret)));
        secrets.fold(action.revision.to_string(), |label, secret| format!("{label}+{}", secret.revision))
    }

    pub(super) fn check_secrets_of(&self, action: &ActionEntry) -> Result<(), RegistryError> {
        let missing =
            action.secrets().into_values().find(|secret| self.get(&action.namespace, &entry_name(secret)).is_none());
        missing.map_or(Ok(()), |name| Err(RegistryError::SecretMissing { namespace: action.namespace.clone(), name }))
    }

    /// The entries as they are stored.
    pub(super) fn sealed(&self, entries: &[Arc<ActionEntry>]) -> Vec<Arc<ActionEntry>> {
        let sealed = |entry: &ActionEntry| {
            Some(with_parameter(entry, SEALED, &self.keyring.as_ref()?.seal(&place(entry), &value_of(entry)?)))
        };
        entries.iter().map(|entry| sealed(entry).unwrap_or_else(|| entry.clone())).collect()
    }

    /// Decrypts the secrets that were loaded, and has those from an open mesh stored again.
    pub(super) fn unseal_secrets(&self) {
        for entry in self.all_where(|entry| entry.kind == Kind::Secret) {
            let mut known = self.write_known();
            match parameter(&entry, SEALED).map(|sealed| self.keyring.as_ref()?.unseal(&place(&entry), &sealed)) {
                Some(Some(value)) => known.put(with_parameter(&entry, PLAIN, &value), self.limits.tombstones_max),
                Some(None) => {
                    tracing::warn!(
                        entry.namespace,
                        secret = name_of(&entry),
                        "a secret was stored under other credentials: set it again unless a peer has it"
                    );
                    known.remove(&entry.namespace, &entry.name);
                }
                None if self.keyring.is_some() => {
                    _ = known.unstored.insert((entry.namespace.clone(), entry.name.clone()))
                }
                None => {}
            }
        }
    }
}

/// The error does not repeat the name, which may be a value in the wrong place.
pub(super) fn check_names(entry: &ActionEntry) -> Result<(), RegistryError> {
    check_name("namespace", &entry.namespace)?;
    if is_name(name_of(entry)) { Ok(()) } else { Err(RegistryError::BadSecretName) }
}

/// Whether the annotation maps variables to secrets.
pub(super) fn are_variables(annotation: &Json) -> bool {
    let variables = annotation.read::<BTreeMap<String, String>>();
    variables.is_some_and(|all| {
        all.len() <= MOST_PER_ACTION && all.iter().all(|(variable, secret)| is_name(variable) && is_name(secret))
    })
}

fn is_name(name: &str) -> bool {
    (1..=NAME_MAX_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn parameter(entry: &ActionEntry, key: &str) -> Option<String> {
    entry.parameters.first().filter(|only| entry.kind == Kind::Secret && only.key == key)?.value.text()
}

fn with_parameter(entry: &ActionEntry, key: &str, value: &str) -> Arc<ActionEntry> {
    Arc::new(ActionEntry { parameters: vec![KeyValue::new(key, Json::of(value))], ..entry.clone() })
}

fn place(entry: &ActionEntry) -> String {
    format!("{}/{}/{}", entry.namespace, entry.name, entry.revision)
}
