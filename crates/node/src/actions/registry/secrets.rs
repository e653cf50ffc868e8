//! A secret is signed and spread like an action. A secured node encrypts its value on the way to its store.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_store::StoredEntry;
use embermesh_types::action::Collection;
use embermesh_types::backup;
use embermesh_types::deploy_api::SecretView;
use embermesh_types::json::Json;

use super::codec::SecretForm;
use super::entity::{Action, Collected as _, Entity, Head, Secret};
use super::{Deleted, LAST_BACKUP, MESH_NAMESPACE, Registry, RegistryError, check_name};

const NAME_MAX_BYTES: usize = 128;
const MOST_PER_ACTION: usize = 64;
/// A weekly backup that keeps failing is never silent for so long.
const ABANDONED_FOLDER_MS: u64 = 8 * 86_400_000;

impl Registry {
    pub(crate) fn secrets(&self, namespace: &str) -> Vec<SecretView> {
        let view = |secret: &Arc<Secret>| {
            let (name, key) = (secret.shown_name().to_owned(), secret.key.clone());
            (name.clone(), SecretView { name, updated_ms: secret.updated_ms, key, actions: Vec::new() })
        };
        let mut views: BTreeMap<_, _> = self.collection::<Secret>(namespace).iter().map(view).collect();
        for action in self.collection::<Action>(namespace) {
            for secret in action.secret_names() {
                views.entry(secret).and_modify(|view| view.actions.push(action.name.clone()));
            }
        }
        views.values_mut().for_each(|view| view.actions.dedup());
        views.into_values().collect()
    }

    pub(crate) fn last_backup_ms(&self) -> Option<u64> {
        Some(self.get(MESH_NAMESPACE, &Secret::entry_name(LAST_BACKUP))?.updated_ms)
    }

    /// The newest one. A folder that is no longer used stops counting once the backups in others have gone on for a while.
    pub(crate) fn backup_problem(&self) -> Option<String> {
        let entry = self.get(MESH_NAMESPACE, &Secret::entry_name(backup::PROBLEMS))?;
        let problems: backup::Problems = serde_json::from_str(Secret::of(&entry)?.value.as_ref()?).ok()?;
        let newest = problems.into_values().max_by_key(|problem| problem.at_ms)?;
        let is_outdated = self.last_backup_ms().is_some_and(|ms| ms.saturating_sub(newest.at_ms) > ABANDONED_FOLDER_MS);
        (!is_outdated).then_some(newest.message)
    }

    /// Deletes a secret that no action uses. Blocks.
    pub(crate) fn delete_secret(&self, namespace: &str, name: &str, now_ms: u64) -> Result<Deleted, RegistryError> {
        let serial = self.serialise();
        let last = self
            .get(namespace, &Secret::entry_name(name))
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

    /// The revisions of an action and its secrets, and its package's variables. A container is adopted only while they are the same.
    pub(crate) fn revision_label(&self, action: &Action) -> String {
        let secrets =
            action.secret_names().filter_map(|secret| self.get_any(&action.namespace, &Secret::entry_name(&secret)));
        secrets.fold(self.revision_with_variables(action), |label, secret| format!("{label}+{}", secret.revision))
    }

    pub(super) fn check_secrets_of(&self, action: &Action) -> Result<(), RegistryError> {
        let missing =
            action.secret_names().find(|secret| self.get(&action.namespace, &Secret::entry_name(secret)).is_none());
        missing.map_or(Ok(()), |name| Err(RegistryError::SecretMissing { namespace: action.namespace.clone(), name }))
    }

    /// The entries as they are stored.
    pub(super) fn sealed(&self, entities: &[Entity]) -> Vec<Arc<StoredEntry>> {
        let sealed = |entity: &Entity| {
            let sealed = self.keyring.as_ref()?.seal(&place(entity), Secret::of(entity)?.value.as_ref()?);
            Some(Arc::new(SecretForm::Sealed.write(&entity.stored, &sealed)))
        };
        entities.iter().map(|entity| sealed(entity).unwrap_or_else(|| entity.stored.clone())).collect()
    }

    /// Decrypts the secrets that were loaded, and has those from an open mesh stored again.
    pub(super) fn unseal_secrets(&self) {
        for entry in self.all::<Secret>(|_| true) {
            let unsealed = |sealed: String| {
                let value = self.keyring.as_ref()?.unseal(&place(&entry), &sealed)?;
                Entity::try_from(SecretForm::Plain.write(&entry.stored, &value)).ok()
            };
            let mut known = self.known.write();
            match SecretForm::Sealed.read(&entry.stored).map(unsealed) {
                Some(Some(secret)) => known.put(secret, self.limits.tombstones_max),
                Some(None) => {
                    tracing::warn!(
                        entry.namespace,
                        secret = entry.shown_name(),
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
pub(super) fn check_names(namespace: &str, name: &str) -> Result<(), RegistryError> {
    check_name("namespace", namespace)?;
    if is_name(name) { Ok(()) } else { Err(RegistryError::BadSecretName) }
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

fn place(entry: &Head) -> String {
    format!("{}/{}/{}", entry.namespace, entry.name, entry.revision)
}
