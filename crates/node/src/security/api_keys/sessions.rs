//! The token that a browser keeps in place of its key, for one service.
//!
//! It is the key's secret, encrypted under the secret's hash. So every member can check it, and nothing is stored. Its
//! holder can't read the key, and an ejected member, which knows only the hash, can't make one.

use std::sync::Arc;

use embermesh_host::aead::{Aead, NONCE_BYTES};
use uuid::Uuid;

use super::{Authenticator, Caller, KeyKind, PlainKey, hash_for};

/// A browser's sign-in or a program's request, which lasts as long as its key.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) caller: Caller,
    authenticator: Arc<Authenticator>,
}

impl Session {
    pub(crate) fn of(caller: Caller, authenticator: &Arc<Authenticator>) -> Self {
        Self { caller, authenticator: authenticator.clone() }
    }

    /// The token opens only for the same `scope`.
    pub(crate) fn token(key: &str, caller: &Caller, scope: &str) -> Option<String> {
        let PlainKey { id, secret } = PlainKey::parse(key)?;
        let mut text = hex::decode(&secret).ok()?;
        let tag = cipher(&hash_for(&caller.grant, &secret), scope).seal(&[0; NONCE_BYTES], &[], &mut text);
        Some(format!("{id}.{}{}", hex::encode(tag), hex::encode(text)))
    }

    pub(crate) fn open(token: &str, scope: &str, authenticator: &Arc<Authenticator>) -> Option<Self> {
        let (id, sealed) = token.split_once('.')?;
        let hash = authenticator.trust.api_keys().get(id)?.hash;
        let mut sealed = hex::decode(sealed).ok()?;
        let (tag, text) = sealed.split_first_chunk_mut()?;
        let secret = cipher(&hash, scope).open(&[0; NONCE_BYTES], &[], text, tag)?;
        let key = PlainKey::new(Uuid::parse_str(id).ok()?, secret.try_into().ok()?);
        Some(Self::of(authenticator.identify_at_ingress(&key.text(), false)?, authenticator))
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.caller.kind, KeyKind::User(id) if self.authenticator.is_revoked(id))
    }
}

/// Each of these encrypts only one text, so it needs no nonce.
fn cipher(hash: &[u8; 32], scope: &str) -> Aead {
    Aead::new(&blake3::derive_key("embermesh 2027 sessions of browsers", &[&hash[..], scope.as_bytes()].concat()))
}
