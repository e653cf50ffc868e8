//! The parts of actions and other entities that users write.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Not;
use std::str::FromStr;

use embermesh_core::{NodeId, Revision};
use serde::{Deserialize, Serialize};

use crate::json::Json;

/// Orders all states an action ever had across the mesh: (counter, node that wrote it). Never reused.
///
/// The stored form of the core's [`Revision`]. Its field names are on disk and on the wire, and its decimal text is in
/// the labels of containers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryRevision {
    pub counter: u64,
    pub node_id: String,
}

impl From<&Revision> for EntryRevision {
    fn from(revision: &Revision) -> Self {
        Self { counter: revision.counter, node_id: revision.node.to_string() }
    }
}

impl From<&EntryRevision> for Revision {
    fn from(revision: &EntryRevision) -> Self {
        Self { counter: revision.counter, node: NodeId::new(&revision.node_id) }
    }
}

impl fmt::Display for EntryRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.counter, self.node_id)
    }
}

/// Fields that this version does not know.
pub type Further = BTreeMap<String, serde_json::Value>;

/// A parameter or an annotation. The value is kept exactly as the user wrote it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: String,
    pub value: Json,
    /// Whether a parameter goes to the container's environment instead of the function's argument.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub init: bool,
}

impl KeyValue {
    pub fn new(key: &str, value: impl Into<Json>) -> Self {
        Self { key: key.to_owned(), value: value.into(), init: false }
    }
}

/// Per-action limits, in OpenWhisk's units.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Megabytes, from `limits.memory_min_mb` to `limits.memory_max_mb`.
    pub memory: u64,
    /// Milliseconds, up to `limits.timeout_max`.
    pub timeout: u64,
    /// Activations at once in one container.
    pub concurrency: u32,
    /// Megabytes of log lines kept for one activation.
    pub logs: u64,
    /// `instances`, `minWarm`, and limits of newer versions. In a sorted map, all versions sign the same text.
    #[serde(flatten)]
    pub further: Further,
}

impl Limits {
    pub const INSTANCES: &str = "instances";
    pub const MIN_WARM: &str = "minWarm";

    /// The most containers in the mesh.
    pub fn instances(&self) -> Option<u64> {
        self.further.get(Self::INSTANCES)?.as_u64()
    }

    /// The fewest.
    pub fn min_warm(&self) -> Option<u64> {
        self.further.get(Self::MIN_WARM)?.as_u64()
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { memory: 256, timeout: 60_000, concurrency: 1, logs: 10, further: Further::new() }
    }
}

/// What runs an action. Written with OpenWhisk's names where it has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Kind {
    #[serde(rename = "builtin:1")]
    Builtin,
    #[serde(rename = "native:1")]
    Native,
    #[serde(rename = "actionloop:1")]
    ActionLoop,
    #[serde(rename = "python:3")]
    Python,
    #[serde(rename = "nodejs:20")]
    NodeJs,
    /// The action's own image, which serves requests on port 8080.
    #[serde(rename = "blackbox")]
    Blackbox,
    /// An ordinary HTTP server, as a command or an image.
    #[serde(rename = "service")]
    Service,
    /// An action that runs other actions, one after the other.
    #[serde(rename = "sequence")]
    Sequence,
    /// An action of `/whisk.system` that the node itself answers. It is never stored.
    #[serde(rename = "system", skip_deserializing)]
    System,
}

/// The collections of the API. Their entries share the names of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Collection {
    Actions,
    Packages,
    Limits,
    Secrets,
    Triggers,
    Rules,
    Schedules,
}

impl Collection {
    /// What one of its entries is called in messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Actions => "action",
            Self::Packages => "package",
            Self::Limits => "limits",
            Self::Secrets => "secret",
            Self::Triggers => "trigger",
            Self::Rules => "rule",
            Self::Schedules => "schedule",
        }
    }
}

impl Kind {
    /// The kinds of functions that run in containers.
    pub const ALL: [Kind; 6] =
        [Kind::Builtin, Kind::Native, Kind::ActionLoop, Kind::Python, Kind::NodeJs, Kind::Blackbox];

    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Builtin => "builtin:1",
            Kind::Native => "native:1",
            Kind::ActionLoop => "actionloop:1",
            Kind::Python => "python:3",
            Kind::NodeJs => "nodejs:20",
            Kind::Blackbox => "blackbox",
            Kind::Service => "service",
            Kind::Sequence => "sequence",
            Kind::System => "system",
        }
    }

    /// Whether actions of this kind run in containers. Only those are passed to the core.
    pub fn has_containers(self) -> bool {
        !matches!(self, Kind::Sequence | Kind::System)
    }

    /// The label of the nodes that have what this kind of function needs, unless all have.
    pub fn runtime_label(self) -> Option<&'static str> {
        match self {
            Kind::Python => Some("runtime=python"),
            Kind::NodeJs => Some("runtime=nodejs"),
            Kind::Blackbox => Some("runtime=blackbox"),
            _ => None,
        }
    }

    /// Other versions that clients name, which the same interpreter serves.
    pub fn aliases(self) -> &'static [&'static str] {
        match self {
            Kind::Python => &["python:3.9", "python:3.10", "python:3.11", "python:3.12", "python:3.13"],
            Kind::NodeJs => &["nodejs:14", "nodejs:16", "nodejs:18", "nodejs:22", "nodejs:24"],
            _ => &[],
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// This node does not know the kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "The specified runtime '{0}' is not supported by this platform. Valid values are: builtin:1, native:1, actionloop:1, python:3, nodejs:20, blackbox, sequence, service. Use one of them instead of `{0}`; `NAME:default` means the newest."
)]
pub struct UnknownKind(pub String);

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(text: &str) -> Result<Self, UnknownKind> {
        let lower = text.trim().to_ascii_lowercase();
        let (family, version) = lower.split_once(':').unwrap_or((&lower, "default"));
        let kind = match family {
            "builtin" => Kind::Builtin,
            "native" => Kind::Native,
            "actionloop" => Kind::ActionLoop,
            "python" | "python3" => Kind::Python,
            "nodejs" | "node" => Kind::NodeJs,
            "blackbox" => Kind::Blackbox,
            "service" => Kind::Service,
            "sequence" => Kind::Sequence,
            _ => return Err(UnknownKind(text.to_owned())),
        };
        let known = version == "default" || kind.as_str().split_once(':').is_some_and(|(_, v)| v == version);
        // The host has one Python 3 and one Node.js, which also run code written for other versions.
        let alike = match kind {
            Kind::NodeJs => version.parse::<u8>().is_ok_and(|version| version >= 14),
            Kind::Python => version.strip_prefix("3.").is_some_and(|minor| minor.parse::<u8>().is_ok()),
            _ => false,
        };
        if known || alike { Ok(kind) } else { Err(UnknownKind(text.to_owned())) }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_kind_is_known_by_each_name_that_people_have_for_it() {
        for (text, kind) in [
            ("python:3", Kind::Python),
            ("Python:3.12", Kind::Python),
            ("python3", Kind::Python),
            ("node", Kind::NodeJs),
            ("nodejs:22", Kind::NodeJs),
            ("blackbox", Kind::Blackbox),
        ] {
            assert_eq!(text.parse(), Ok(kind), "{text}");
        }
        for unknown in ["python:2", "nodejs:6", "cobol:85", "package", ""] {
            assert_eq!(unknown.parse::<Kind>(), Err(UnknownKind(unknown.to_owned())));
        }
    }
}
