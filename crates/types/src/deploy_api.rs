//! The bodies of the routes for deployments, rollbacks and secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The largest value of a secret. Linux allows twice that for an environment variable.
pub const SECRET_MAX_BYTES: usize = 64 << 10;

/// One revision of an action.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RevisionView {
    pub version: String,
    pub revision: String,
    pub updated_ms: u64,
    /// The id of the API key that made it, `host` or `action`. A revision that an early release has stored lacks it.
    pub key: Option<String>,
    pub tried_on: Option<String>,
    /// How it differs from the revision before it. Empty if that is not known.
    pub changes: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct History {
    /// The current revision first.
    pub revisions: Vec<RevisionView>,
}

/// The answer to a deployment, a rollback or a restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct Deployed {
    /// `namespace/name`.
    pub action: String,
    /// `created`, `updated`, `unchanged` or `restarted`.
    pub outcome: String,
    #[serde(flatten)]
    pub current: RevisionView,
    pub warnings: Vec<String>,
    /// What the node has done about the service's volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Where the answering node serves a service. The first one works on that node's host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The address on which that node's ingress listens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_addr: Option<std::net::SocketAddr>,
    /// Whether it is a service whose callers need a key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// Where the containers of its namespace reach a TCP service, as `NAME.internal:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal_addr: Option<String>,
    /// The TCP ports of the nodes that lead to the service, each with its port there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub published: BTreeMap<u16, String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    /// A version or a revision. There is no default, so that a repeated request does not undo itself.
    pub to: String,
    /// Skips the trial.
    #[serde(default)]
    pub force: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SecretView {
    pub name: String,
    pub updated_ms: u64,
    pub key: Option<String>,
    /// The actions that get it.
    pub actions: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Secrets {
    pub secrets: Vec<SecretView>,
}
