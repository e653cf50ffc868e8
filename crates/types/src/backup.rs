//! The JSON of `/mesh/v1/backup`.

use serde::{Deserialize, Serialize};

/// The secret of the namespace `_` that says why a backup, or its check, has failed. A later whole backup outdates it.
pub const PROBLEM: &str = "backup.problem";

/// What a whole backup has beside the identity, the entities and the volumes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Extras {
    /// Those of the namespace `_` are the mesh's own: its ACME account and certificates.
    pub secrets: Vec<SavedSecret>,
    /// Whether the mesh has the defaults that came with versions 0.4, 0.5 and 0.6.
    pub age_marks: [bool; 3],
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
