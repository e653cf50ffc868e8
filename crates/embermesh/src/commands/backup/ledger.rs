//! What a mesh remembers of its backups. Each entry is a secret of the mesh's own namespace, so all nodes have it.
//! No backup has these entries: a mesh that is restored from one is another mesh, which only knows its source.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use embermesh_host::clock::wall_ms;
use embermesh_types::backup::{Extras, LEDGER_PREFIX, PROBLEMS, Problem, Problems, SavedSecret};
use embermesh_types::text::shortened;
use serde_json::json;
use uuid::Uuid;

use super::folder::real_path;
use crate::commands::CommandError;
use crate::commands::client::{Client, ClientError};
use crate::commands::output::utc;

const EXTRAS: &str = "/mesh/v1/backup";
const MESH_NAMESPACE: &str = "_";
/// An id is in the name, so that two first backups at once replace nothing.
const OWN_ID: &str = "backup.mesh.";
const SOURCE: &str = "backup.source.";
const FOLDERS: &str = "backup.folders";
/// Stands for the mesh of a backup that names none.
const NO_ID: &str = "unknown";
const MOST_FOLDERS: usize = 32;
const MOST_PROBLEMS: usize = 8;
const MAX_PROBLEM_CHARS: usize = 600;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Those that the mesh writes into its backups.
    pub(super) ids: BTreeSet<String>,
    /// The meshes that this one was restored from, each with the Unix time of that.
    pub(super) sources: BTreeMap<String, u64>,
    /// The paths of its folders, the last used first.
    pub(super) folders: Vec<String>,
    pub(super) problems: Problems,
}

impl Ledger {
    /// Also returns the secrets that a backup has.
    pub(super) async fn fetch(client: &Client) -> Result<(Self, Extras), CommandError> {
        let mut extras: Extras = client.get(EXTRAS).await?.parse()?;
        let mut ledger = Self::default();
        for SavedSecret { name, value, .. } in extras.secrets.extract_if(.., |secret| is_entry(secret)) {
            if let Some(id) = name.strip_prefix(OWN_ID) {
                ledger.ids.insert(id.to_owned());
            } else if let Some(id) = name.strip_prefix(SOURCE) {
                ledger.sources.insert(id.to_owned(), value.parse().unwrap_or(0));
            } else if name == FOLDERS {
                ledger.folders = serde_json::from_str(&value).unwrap_or_default();
            } else if name == PROBLEMS {
                ledger.problems = serde_json::from_str(&value).unwrap_or_default();
            }
        }
        Ok((ledger, extras))
    }

    /// The mesh gets one at its first backup.
    pub(super) async fn id(&mut self, client: &Client) -> Result<String, ClientError> {
        if let Some(id) = self.ids.first() {
            return Ok(id.clone());
        }
        let id = Uuid::new_v4().simple().to_string();
        set(client, &format!("{OWN_ID}{id}"), "own").await?;
        self.ids.insert(id.clone());
        Ok(id)
    }

    pub(super) fn has_id(&self, id: Option<&str>) -> bool {
        id.is_some_and(|id| self.ids.contains(id))
    }

    /// When the mesh was restored from a backup with that id.
    pub(super) fn restored_ms(&self, id: Option<&str>) -> Option<u64> {
        self.sources.get(id.unwrap_or(NO_ID)).copied()
    }

    pub(super) fn has_folder(&self, path: &Path) -> bool {
        self.folders.contains(&name_of(path))
    }

    pub(super) async fn add_folder(&self, client: &Client, path: &Path) -> Result<(), ClientError> {
        let name = name_of(path);
        let others = self.folders.iter().filter(|other| **other != name);
        let all = Vec::from_iter([&name].into_iter().chain(others).take(MOST_FOLDERS));
        set(client, FOLDERS, &json!(all).to_string()).await
    }

    pub(super) async fn add_source(&self, client: &Client, id: Option<&str>, at_ms: u64) -> Result<(), ClientError> {
        if self.has_id(id) {
            return Ok(());
        }
        set(client, &format!("{SOURCE}{}", id.unwrap_or(NO_ID)), &at_ms.to_string()).await
    }
}

pub(super) fn is_entry(secret: &SavedSecret) -> bool {
    is_of_mesh(secret) && secret.name.starts_with(LEDGER_PREFIX)
}

pub(super) fn is_of_mesh(secret: &SavedSecret) -> bool {
    secret.namespace == MESH_NAMESPACE
}

/// Tells `doctor` of a complete backup in that folder.
pub(super) async fn note_success(client: &Client, folder: &Path) -> Result<(), CommandError> {
    client.post(EXTRAS, &json!({})).await?;
    let mut problems = Ledger::fetch(client).await?.0.problems;
    if problems.remove(&name_of(folder)).is_some() {
        set(client, PROBLEMS, &json!(problems).to_string()).await?;
    }
    Ok(())
}

/// Tells `doctor`, until the next complete backup in that folder.
pub(super) async fn note_problem(client: &Client, folder: &Path, what: &str, why: &str) -> Result<(), CommandError> {
    let name = name_of(folder);
    let at_ms = wall_ms();
    let message = format!("{what} failed at {} in {name}: {}", utc(at_ms), shortened(why, MAX_PROBLEM_CHARS));
    let mut problems = Ledger::fetch(client).await?.0.problems;
    problems.insert(name, Problem { at_ms, message });
    let mut newest = Vec::from_iter(problems);
    newest.sort_by_key(|(_, problem)| Reverse(problem.at_ms));
    let problems = Problems::from_iter(newest.into_iter().take(MOST_PROBLEMS));
    Ok(set(client, PROBLEMS, &json!(problems).to_string()).await?)
}

async fn set(client: &Client, name: &str, value: &str) -> Result<(), ClientError> {
    let secret = SavedSecret { namespace: MESH_NAMESPACE.to_owned(), name: name.to_owned(), value: value.to_owned() };
    client.put(&format!("{EXTRAS}/secrets?overwrite=true"), &secret).await.map(drop)
}

fn name_of(folder: &Path) -> String {
    real_path(folder).display().to_string()
}
