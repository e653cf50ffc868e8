//! Join tokens as people pass them on: `EMBER1-<CA pin>-<id>-<secret>`.

use std::fmt;
use std::str::FromStr;

use embermesh_core::trust::Authority;
use hex::FromHex as _;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{TrustError, certificates, random};

const PREFIX: &str = "EMBER1";

/// The SHA-256 of a CA's public key. A new certificate for the same key has the same pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaPin([u8; 32]);

impl CaPin {
    /// The pin of the first certificate in the text.
    pub fn of_pem(pem: &str) -> Option<Self> {
        Self::of_der(&certificates::der(pem).ok()?)
    }

    pub(super) fn of_der(der: &[u8]) -> Option<Self> {
        Some(Self(sha256(&x509_parser::parse_x509_certificate(der).ok()?.1.public_key().subject_public_key.data)))
    }

    pub(super) fn of(authority: &Authority) -> Self {
        Self(sha256(&hex::decode(&authority.key).unwrap_or_default()))
    }
}

impl fmt::Display for CaPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for CaPin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        <_>::from_hex(text).map(Self).map_err(|_| "a CA's pin is 64 hexadecimal digits")
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenTerms {
    pub uses: usize,
    pub ttl_ms: u64,
}

impl Default for TokenTerms {
    fn default() -> Self {
        Self { uses: 1, ttl_ms: 2 * 3600 * 1000 }
    }
}

#[derive(Clone)]
pub struct Token {
    pub(super) pin: CaPin,
    id: [u8; 6],
    secret: [u8; 16],
}

impl Token {
    pub(super) fn generate(pin: CaPin) -> Result<Self, TrustError> {
        Ok(Self { pin, id: random()?, secret: random()? })
    }

    pub fn id(&self) -> String {
        hex::encode(self.id)
    }

    pub(super) fn secret_hash(&self) -> String {
        hex::encode(sha256(&self.secret))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{}-{}-{}", self.pin, self.id(), hex::encode(self.secret))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl FromStr for Token {
    type Err = &'static str;

    /// Ignores white space, which terminals and mail add to a long line.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text: String = text.split_whitespace().collect();
        let parse = || {
            let [PREFIX, pin, id, secret] = text.split('-').collect::<Vec<_>>()[..] else { return None };
            Some(Self { pin: pin.parse().ok()?, id: <_>::from_hex(id).ok()?, secret: <_>::from_hex(secret).ok()? })
        };
        parse().ok_or("a token begins with EMBER1- and has 117 characters: copy all of it")
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}
