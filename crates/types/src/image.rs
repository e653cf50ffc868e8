//! An uploaded image is a [bundle](crate::bundle) of these files, in this order. `docker load` takes it too.
//!
//! - `config.json`, whose SHA-256 is the image's id.
//! - Each layer once, as an uncompressed tar archive, in the order in which the configuration names them.
//! - `manifest.json`, which nodes do not read.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub const CONFIG_FILE: &str = "config.json";
pub const MANIFEST_FILE: &str = "manifest.json";
pub const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// Docker's and Rust's names of the processors for which they differ.
const PROCESSORS: [(&str, &str); 4] =
    [("amd64", "x86_64"), ("arm64", "aarch64"), ("ppc64le", "powerpc64"), ("386", "x86")];

/// `GET /mesh/v1/image-support`: what a client has to know before it uploads an image.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Support {
    /// The processors of the live nodes that run Docker, by Rust's names.
    pub archs: BTreeSet<String>,
}

/// The part of an image's configuration that running it takes.
#[derive(Debug, Serialize, Deserialize)]
pub struct Config {
    pub architecture: String,
    pub os: String,
    pub created: Option<String>,
    pub config: Option<Map<String, Value>>,
    pub rootfs: RootFs,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RootFs {
    #[serde(rename = "type")]
    pub kind: String,
    /// The digests of the uncompressed layers, lowest first.
    pub diff_ids: Vec<String>,
}

/// An element of `manifest.json`: the paths of an image's files in its archive.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Files {
    pub config: String,
    pub layers: Vec<String>,
}

/// Rust's name of the processor that Docker calls `architecture`.
pub fn arch_of(architecture: &str) -> &str {
    PROCESSORS.iter().find(|(dockers, _)| *dockers == architecture).map_or(architecture, |(_, rusts)| rusts)
}

/// The reverse of [`arch_of`].
pub fn architecture_of(arch: &str) -> &str {
    PROCESSORS.iter().find(|(_, rusts)| *rusts == arch).map_or(arch, |(dockers, _)| dockers)
}
