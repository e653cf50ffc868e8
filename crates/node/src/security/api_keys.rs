//! Makes and checks API keys. A key is written `uuid:secret`, and the mesh keeps only the hash of the secret.

mod action_keys;
mod authenticator;
pub mod host_key;
mod sessions;
pub mod views;

use std::io;

use embermesh_core::api_keys::{ApiKey, ApiKeys, Grant, Right};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use uuid::Uuid;

use super::guest::GUEST;

pub(crate) use action_keys::ActionKey;
pub(crate) use authenticator::{Authenticator, Caller, KeyKind};
pub(crate) use sessions::Session;

/// A key as its holder has it. It has no `Debug`, to keep it out of logs.
pub(crate) struct PlainKey {
    pub(crate) id: String,
    /// 256 bits as 64 hex digits, the length of OpenWhisk's secrets.
    secret: String,
}

impl PlainKey {
    pub(crate) fn random() -> io::Result<Self> {
        let secret = generate(&SystemRandom::new()).map_err(|_| io::Error::other("the kernel gave no random bytes"))?;
        Ok(Self::new(Uuid::new_v4(), secret.expose()))
    }

    fn new(id: Uuid, secret: [u8; 32]) -> Self {
        Self { id: id.to_string(), secret: hex::encode(secret) }
    }

    fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.split_once(':')?;
        Some(Self::new(id.parse().ok()?, hex::FromHex::from_hex(secret).ok()?))
    }

    pub(crate) fn text(&self) -> String {
        format!("{}:{}", self.id, self.secret)
    }

    /// What the mesh keeps of this key.
    pub(crate) fn hashed(&self, grant: Grant, comment: String, node: &str, created_ms: u64) -> ApiKey {
        ApiKey { hash: hash_for(&grant, &self.secret), grant: grant.into(), comment, created_ms, node: node.to_owned() }
    }
}

/// The keys of a new mesh, and the text of its one key. That key administers the mesh, and its namespace is `guest`,
/// where an open mesh had its actions.
pub fn first(node: &str, now_ms: u64) -> io::Result<(ApiKeys, String)> {
    let (plain, mut keys) = (PlainKey::random()?, ApiKeys::default());
    let key = plain.hashed(Grant::new(GUEST, Right::ALL), "made by init".to_owned(), node, now_ms);
    keys.add(plain.id.clone(), key).map_err(io::Error::other)?;
    Ok((keys, plain.text()))
}

/// A visitor's key has another hash function, so that no node accepts it which does not know of its limits.
fn hash_for(grant: &Grant, secret: &str) -> [u8; 32] {
    if grant.is_visitor() { blake3::hash(secret.as_bytes()).into() } else { sha256(secret) }
}

/// A random secret of 256 bits needs neither a salt nor a slow hash.
fn sha256(secret: &str) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    hash
}
