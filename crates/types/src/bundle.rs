//! A bundle is large code or an image. It travels in pieces that are named by their hashes, so only new ones are sent.
//!
//! ```text
//! Manifest ── layer: whole tar entries, without an end marker ── piece, piece, …
//!          └─ layer …
//! ```
//!
//! All pieces in order, followed by [`END_OF_ARCHIVE`], are one tar archive: a folder, or what `docker save` writes.
//! Pieces belong to a namespace.

use serde::{Deserialize, Serialize};

pub const MAX_PIECE_BYTES: u64 = 4 << 20;
pub const END_OF_ARCHIVE: [u8; 1024] = [0; 1024];

/// The hash of its JSON names the bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub layers: Vec<Layer>,
}

/// One large file, or a run of small files, folders and links. It can be unpacked by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layer(pub Vec<Piece>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Piece {
    /// blake3, hex.
    pub hash: String,
    pub bytes: u64,
}

/// A reference to a bundle of the action's namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleRef {
    /// Of its manifest.
    pub hash: String,
    /// A node takes this from the manifest, whatever its client says.
    #[serde(default)]
    pub bytes: u64,
}

/// A node's answer to a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The bundle's hash, for `exec.bundle` or `exec.image_bundle`.
    pub bundle: String,
    /// The hashes of the pieces that the client has to send.
    pub missing: Vec<String>,
}

impl Manifest {
    pub fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.layers.iter().flat_map(|layer| &layer.0)
    }

    pub fn bytes(&self) -> u64 {
        self.pieces().fold(0, |sum, piece| sum.saturating_add(piece.bytes))
    }
}
