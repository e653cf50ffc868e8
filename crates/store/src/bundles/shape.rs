//! The checks of a manifest that hold wherever it comes from. They protect file paths, memory and inodes.

use std::collections::HashMap;

use embermesh_types::bundle::{MAX_PIECE_BYTES, Manifest, Piece};

use crate::CodeError;
use crate::code::{hash, is_hash};

/// The JSON of the most pieces fits.
pub const MAX_MANIFEST_BYTES: u64 = 8 << 20;
pub const MOST_PIECES: u64 = 1 << 16;
/// A file takes a block at least, so tiny pieces would take far more disk than they count for.
const BLOCK_BYTES: u64 = 4096;
const MOST_TINY_PIECES: u64 = 256;
/// A manifest counts for nothing, so it has to be small beside its pieces.
const BYTES_PER_REPEAT: u64 = 256;
const FREE_REPEATS: u64 = 4096;

#[derive(Debug)]
pub struct CheckedManifest {
    pub manifest: Manifest,
    /// Of `json`, which is the same however a client has spaced it.
    pub hash: String,
    pub(super) json: Vec<u8>,
}

impl CheckedManifest {
    pub fn parse(json: &[u8]) -> Result<Self, CodeError> {
        Self::of(serde_json::from_slice(json).map_err(bad_json)?)
    }

    pub fn of(manifest: Manifest) -> Result<Self, CodeError> {
        check(&manifest)?;
        let json = serde_json::to_vec(&manifest).map_err(bad_json)?;
        Ok(Self { manifest, hash: hash(&json), json })
    }
}

fn bad_json(error: serde_json::Error) -> CodeError {
    CodeError::BadManifest(error.to_string())
}

fn check(manifest: &Manifest) -> Result<(), CodeError> {
    let bad = |why| Err(CodeError::BadManifest(why));
    if manifest.layers.is_empty() || manifest.layers.iter().any(|layer| layer.0.is_empty()) {
        return bad("it needs a layer, and each layer needs a piece".to_owned());
    }
    let mut sizes = HashMap::new();
    for Piece { hash, bytes } in manifest.pieces() {
        if !is_hash(hash) {
            return Err(CodeError::BadHash(hash.chars().take(80).collect()));
        } else if !(1..=MAX_PIECE_BYTES).contains(bytes) {
            return bad(format!("piece {hash} has {bytes} bytes: cut pieces of 1 to {MAX_PIECE_BYTES}"));
        } else if sizes.insert(hash, bytes).is_some_and(|other| other != bytes) {
            return bad(format!("piece {hash} has two sizes"));
        }
    }
    let stored_bytes: u64 = sizes.values().copied().sum();
    let most_distinct = MOST_TINY_PIECES + stored_bytes / BLOCK_BYTES;
    let most_listed = MOST_PIECES.min(FREE_REPEATS + stored_bytes / BYTES_PER_REPEAT);
    for (pieces, most) in [(manifest.pieces().count(), most_listed), (sizes.len(), most_distinct)] {
        if pieces as u64 > most {
            return bad(format!("it has {pieces} pieces, and may have {most}: cut larger ones"));
        }
    }
    Ok(())
}
