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
pub const MAX_NAME_BYTES: usize = 512;
/// Those of a service's image: Docker's usual ones, except two. `NET_RAW` would send packets past the firewall, and `MKNOD` would
/// put devices on the host's disk, in a volume.
pub const CAPABILITIES: [&str; 12] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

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

/// Whether it has the characters of `host:port/path/name:tag@digest`. The engine checks the rest.
pub fn is_name(image: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/' | ':' | '@');
    let fits = image.len() <= MAX_NAME_BYTES && image.starts_with(|c: char| c.is_ascii_alphanumeric());
    fits && !image.contains("..") && image.chars().all(plain)
}

pub fn is_id(text: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.strip_prefix("sha256:").is_some_and(|digits| digits.len() == 64 && digits.bytes().all(is_digit))
}

/// Whether it can be the name of a processor.
pub fn is_arch(text: &str) -> bool {
    text.len() <= 32 && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Rust's name of the processor that Docker calls `architecture`.
pub fn arch_of(architecture: &str) -> &str {
    PROCESSORS.iter().find(|(dockers, _)| *dockers == architecture).map_or(architecture, |(_, rusts)| rusts)
}

/// The reverse of [`arch_of`].
pub fn architecture_of(arch: &str) -> &str {
    PROCESSORS.iter().find(|(_, rusts)| *rusts == arch).map_or(arch, |(dockers, _)| dockers)
}
