//! One member of a stack: what a service of a Compose file becomes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Text;
use crate::bundle::BundleRef;

/// Docker's.
const USUAL_STOP_TIMEOUT_MS: u64 = 10_000;

/// Fields without a comment are Compose's keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Member {
    pub image: String,
    /// Runs in place of what `image` names.
    #[serde(skip_serializing_if = "is_default")]
    pub upload: Option<Upload>,
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<Text>>,
    #[serde(skip_serializing_if = "is_default")]
    pub command: Option<Vec<Text>>,
    #[serde(skip_serializing_if = "is_default")]
    pub environment: BTreeMap<String, Text>,
    #[serde(skip_serializing_if = "is_default")]
    pub depends_on: BTreeMap<String, Dependency>,
    /// What it leaves out is the image's.
    #[serde(skip_serializing_if = "is_default")]
    pub healthcheck: Health,
    #[serde(skip_serializing_if = "is_default")]
    pub restart: Restart,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_grace_period_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub group_add: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub working_dir: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub stdin_open: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// By their paths in the member.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: BTreeMap<String, Mount>,
    /// The options of each path.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub shm_bytes: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub nano_cpus: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub pids_limit: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Which of the [usual capabilities](crate::image::CAPABILITIES) it lacks.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: Option<String>,
    /// Its names in the stack's network, beside its own.
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub extra_hosts: BTreeSet<(String, IpAddr)>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    /// The member whose address and ports it shares. It depends on that one.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of: Option<String>,
    /// It reaches only the other members, and the services of its namespace.
    #[serde(skip_serializing_if = "is_default")]
    pub is_offline: bool,
    /// Where `embermesh forward` leads by default.
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<u16>,
}

/// An image that came as a bundle; see [`crate::image`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upload {
    pub bundle: BundleRef,
    pub id: String,
    /// The processor that it is built for.
    pub arch: String,
    /// Its id in the user's Docker, by which a later deployment knows that it need not save the image again.
    pub source_id: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dependency {
    pub condition: Condition,
    /// The member starts even if that one fails.
    #[serde(skip_serializing_if = "is_default")]
    pub is_optional: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    #[default]
    Started,
    Healthy,
    Completed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Health {
    /// As for Docker, it begins with `CMD`, `CMD-SHELL` or `NONE`.
    #[serde(skip_serializing_if = "is_default")]
    pub test: Vec<Text>,
    #[serde(skip_serializing_if = "is_default")]
    pub interval_ms: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub start_period_ms: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub retries: Option<u32>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    #[default]
    No,
    /// At most so many times.
    OnFailure(Option<u32>),
    Always,
}

/// -1 is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Mount {
    /// Its path in the stack's volume. Without one, it is shipped anew for each start, and can't be written.
    #[serde(skip_serializing_if = "is_default")]
    pub kept: Option<String>,
    pub content: Content,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
}

/// What a mount gets before the members start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Content {
    #[default]
    Nothing,
    /// While it is empty, what the image has at its path.
    Image,
    /// The file or folder of that name at the top of the stack's bundle. The name changes with the content.
    Shipped(String),
}

impl Member {
    pub fn stop_timeout_ms(&self) -> u64 {
        self.stop_grace_period_ms.unwrap_or(USUAL_STOP_TIMEOUT_MS)
    }

    /// Those of the stack's bundle that it mounts.
    pub fn entries(&self) -> impl Iterator<Item = &String> {
        let contents = self.mounts.values().map(|mount| &mount.content);
        contents.filter_map(|content| if let Content::Shipped(entry) = content { Some(entry) } else { None })
    }

    pub(super) fn texts_mut(&mut self) -> impl Iterator<Item = &mut Text> {
        let words = self.entrypoint.iter_mut().chain(&mut self.command).flatten().chain(&mut self.healthcheck.test);
        words.chain(self.environment.values_mut())
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
