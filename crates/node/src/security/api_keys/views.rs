//! The JSON of `/mesh/v1/keys`, shared with the command line.

use std::collections::BTreeSet;

use embermesh_core::api_keys::{ApiKey, Right};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRequest {
    pub namespace: String,
    pub rights: BTreeSet<Right>,
    /// The services that the key may visit, if it may do nothing else.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub visit: Vec<String>,
    #[serde(default)]
    pub comment: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct KeyView {
    pub id: String,
    pub namespace: String,
    pub rights: BTreeSet<Right>,
    /// The services that the key may visit, if it may do nothing else.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub visit: Vec<String>,
    pub comment: String,
    /// Unix time, milliseconds.
    pub created_at_ms: u64,
    /// The node at which the key was created.
    pub node_id: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct KeyList {
    pub keys: Vec<KeyView>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CreatedKey {
    #[serde(flatten)]
    pub view: KeyView,
    /// `uuid:secret`.
    pub key: String,
    /// `None` if the node serves its operator's certificate.
    pub ca_pin: Option<String>,
    /// The live members that may not know the key yet.
    pub unconfirmed: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RevokedKey {
    pub id: String,
    /// The live members that may still accept the key.
    pub unconfirmed: Vec<String>,
}

impl KeyView {
    pub(crate) fn of(id: &str, key: &ApiKey) -> Self {
        Self {
            id: id.to_owned(),
            namespace: key.grant.issued_for().to_owned(),
            visit: key.grant.services().map(str::to_owned).collect(),
            rights: key.grant.rights.clone(),
            comment: key.comment.clone(),
            created_at_ms: key.created_ms,
            node_id: key.node.clone(),
        }
    }
}
