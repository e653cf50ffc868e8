//! The JSON of `/mesh/v1/backup`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The names of the secrets in the namespace `_` in which the mesh keeps track of its backups begin like this.
pub const LEDGER_PREFIX: &str = "backup.";
/// The one whose value is [`Problems`].
pub const PROBLEMS: &str = "backup.problems";

/// By the path of a folder, until the next complete backup there.
pub type Problems = BTreeMap<String, Problem>;

/// Why a backup, or its check, has failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Problem {
    pub at_ms: u64,
    pub message: String,
}

/// What a whole backup has beside the identity, the entities and the volumes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Extras {
    /// Those of the namespace `_` are the mesh's own: its ACME account and certificates.
    pub secrets: Vec<SavedSecret>,
    /// Only the previous release's command reads these.
    #[serde(default)]
    pub age_marks: [bool; 3],
    /// What no backup can have. The node searches for that only with `local_data=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_data: Vec<LocalDatabases>,
}

/// A service that has written databases outside a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LocalDatabases {
    pub namespace: String,
    pub service: String,
    /// Which they are, and how to keep them.
    pub message: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct SavedSecret {
    pub namespace: String,
    pub name: String,
    pub value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub enum RestoredSecret {
    Written,
    Unchanged,
    /// It has another value, which stays.
    Conflict,
}

impl std::fmt::Debug for SavedSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedSecret")
            .field("namespace", &self.namespace)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
