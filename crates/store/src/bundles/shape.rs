//! The checks of a manifest that hold wherever it comes from. They protect file paths, memory and inodes.

use std::collections::HashMap;

use embermesh_types::bundle::{MAX_PIECE_BYTES, Manifest, Piece};

use crate::CodeError;
use crate::code::{hash, is_hash};

/// The JSON of the most pieces fits.
pub const MAX_MANIFEST_BYTES: u64 = 8 << 20;
const MOST_PIECES: u64 = 1 << 16;
/// A file takes a block at least, so tiny pieces would take far more disk than they count for.
const BLOCK_BYTES: u64 = 4096;
const MOST_TINY_PIECES: u64 = 256;

#[derive(Debug)]
pub struct CheckedManifest {
    pub manifest: Manifest,
    /// Of `json`, which is the same however a client has spaced it.
    pub hash: String,
    pub(super) json: Vec<u8>,
}

impl CheckedManifest {
    pub fn parse(json: &[u8]) -> Result<Self, CodeError> {
        let bad = |error: serde_json::Error| CodeError::BadManifest(error.to_string());
        let manifest = serde_json::from_slice(json).map_err(bad)?;
        check(&manifest)?;
        let json = serde_json::to_vec(&manifest).map_err(bad)?;
        Ok(Self { manifest, hash: hash(&json), json })
    }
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
    let most = MOST_PIECES.min(MOST_TINY_PIECES + manifest.bytes() / BLOCK_BYTES);
    match manifest.pieces().count() as u64 {
        pieces if pieces > most => bad(format!("it has {pieces} pieces, and its size allows {most}: cut larger ones")),
        _ => Ok(()),
    }
}
