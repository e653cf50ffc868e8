//! What a secured node stores in `DATA/trust`, and the changes that need the CA's key.
//!
//! Everything is in one file, so a token is spent in the same write that admits its node. `ca.pem` is a copy for users.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use embermesh_core::trust::{Fact, Identity, Membership, TokenRecord, Tokens, TrustState};
use embermesh_host::data_dir::{CREDENTIALS, DurableFile, TRUST_FOLDER};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::certificates::{PrivateKey, Subject, new_authority};
use super::views::NewToken;
use super::{CaPin, Token, TokenTerms, TrustError, random};

const CA: &str = "ca.pem";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Credentials {
    pub(super) cluster: String,
    pub(super) identity: Identity,
    pub(super) key: PrivateKey,
    pub(super) certificate: Certificate,
    /// The current CA's key, on an issuer.
    pub(super) authority_key: Option<PrivateKey>,
    pub(super) tokens: Tokens,
    /// The id of the token with which the node joined.
    pub(super) joined_with: Option<String>,
    pub(super) state: TrustState,
}

/// The node's certificate, with what it was requested for.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Certificate {
    pub(super) pem: String,
    pub(super) names: Vec<String>,
    /// The state's `renewals` at the time.
    pub(super) renewals: u64,
}

impl Credentials {
    pub(super) fn load(data_dir: &Path) -> Result<Option<Self>, TrustError> {
        read(data_dir, CREDENTIALS)
    }

    pub(super) fn store(&self, data_dir: &Path) -> Result<(), TrustError> {
        let ca = self.membership().authority().certificate.as_bytes();
        if !fs::read(path(data_dir, CA)).is_ok_and(|stored| stored == ca) {
            write(data_dir, CA, ca)?;
        }
        write(data_dir, CREDENTIALS, &to_json(self)?)
    }

    pub(super) fn membership(&self) -> &Membership {
        &self.state.membership
    }

    pub(super) fn ca_key(&self) -> Result<PrivateKey, TrustError> {
        self.authority_key.clone().ok_or_else(|| {
            let issuers: Vec<_> = self.membership().issuers().map(|issuer| issuer.node.as_str()).collect();
            TrustError::NoIssuer(issuers.join(", "))
        })
    }

    /// The first issuer by name does the work that only one may do.
    pub(super) fn is_first_issuer(&self) -> bool {
        self.authority_key.is_some() && self.membership().issuers().next() == Some(&self.identity)
    }

    pub(super) fn declare(&mut self, fact: Fact) -> Result<(), TrustError> {
        let key = self.ca_key()?;
        self.state.membership.declare(fact, |text| key.sign(text))
    }

    /// Lists a new member, whose registry revisions will be above `epoch`.
    pub(super) fn admit(&mut self, identity: Identity, was_open: bool, epoch: u64) -> Result<(), TrustError> {
        // A new data folder may take the name of a node of the open mesh.
        let has_open_past = was_open || self.membership().admitted().any(|(_, signs_from)| signs_from > 0);
        if has_open_past && !was_open {
            self.declare(Fact::Inherited { key: identity.key.clone(), hashes: BTreeSet::new() })?;
        }
        self.declare(Fact::Member { identity, signs_from: if has_open_past { epoch } else { 0 } })
    }

    pub(super) fn issue(&self, identity: &Identity, names: &[String], now_ms: u64) -> Result<String, TrustError> {
        Subject { cluster: &self.cluster, identity, names }.issue(self.membership(), &self.ca_key()?, now_ms)
    }

    pub(super) fn issue_own(&mut self, names: Vec<String>, now_ms: u64) -> Result<(), TrustError> {
        let pem = self.issue(&self.identity, &names, now_ms)?;
        self.certificate = Certificate { pem, names, renewals: self.state.renewals };
        Ok(())
    }

    pub(super) fn create_token(
        &mut self,
        TokenTerms { uses, ttl_ms }: TokenTerms,
        address: SocketAddr,
        now_ms: u64,
    ) -> Result<NewToken, TrustError> {
        self.ca_key()?;
        if uses == 0 || ttl_ms == 0 {
            return Err(TrustError::UselessToken);
        }
        let token = Token::generate(CaPin::of(self.membership().authority()))?;
        let expires_ms = now_ms.saturating_add(ttl_ms);
        let record = TokenRecord { secret_hash: token.secret_hash(), expires_ms, uses, joined: Vec::new() };
        if !self.tokens.add(token.id(), record, &self.state.membership, now_ms) {
            return Err(TrustError::TooManyTokens);
        }
        Ok(NewToken { id: token.id(), token: token.to_string(), address, uses, expires_ms })
    }

    pub(super) fn add_issuer(&mut self, node: &str) -> Result<(), TrustError> {
        let member = self.membership().members().find(|member| member.node == node);
        let key = member.ok_or_else(|| TrustError::NoMember(node.to_owned()))?.key.clone();
        self.declare(Fact::Issuer { key })
    }

    /// Ejects all other nodes of that name. A restored issuer may have the name of the one that was lost.
    pub(super) fn eject(&mut self, node: &str) -> Result<(), TrustError> {
        self.ca_key()?;
        if self.membership().is_open() {
            return Err(TrustError::StillOpen);
        }
        let named = self.membership().admitted().filter(|(known, _)| known.node == node && **known != self.identity);
        let keys: Vec<_> = named.map(|(known, _)| known.key.clone()).collect();
        if node == self.identity.node && keys.iter().all(|key| self.membership().is_ejected(key)) {
            return Err(TrustError::EjectsItself);
        }
        if keys.is_empty() {
            return Err(TrustError::NoMember(node.to_owned()));
        }
        keys.into_iter().try_for_each(|key| self.declare(Fact::Ejected { key }))?;
        self.replace_exposed_authority()
    }

    /// Runs after every change and merge: an issuer replaces whatever an ejected node may know.
    pub(super) fn settle(&mut self) -> Result<(), TrustError> {
        if !self.membership().is_open() {
            self.state.plaintext = None;
        }
        if self.authority_key.take_if(|key| key.public() != self.state.membership.authority().key).is_some() {
            self.tokens = Tokens::default();
        }
        if self.authority_key.is_none() {
            return Ok(());
        }
        // A promotion and an ejection have crossed. Only one issuer acts, because two successors would be a fork.
        if self.is_first_issuer() {
            self.replace_exposed_authority()?;
        }
        if self.state.gossip_key_is_exposed() {
            self.state.rotate(random()?);
        }
        self.membership().stale_facts().into_iter().try_for_each(|fact| self.declare(fact))
    }

    fn replace_exposed_authority(&mut self) -> Result<(), TrustError> {
        if self.membership().authority_is_exposed() {
            let (old_key, (next, key)) = (self.ca_key()?, new_authority()?);
            self.state.membership.succeed(next, |text| old_key.sign(text))?;
            (self.authority_key, self.tokens) = (Some(key), Tokens::default());
        }
        Ok(())
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Result<Vec<u8>, TrustError> {
    serde_json::to_vec(value).map_err(TrustError::crypto)
}

pub(super) fn path(data_dir: &Path, name: &str) -> PathBuf {
    data_dir.join(TRUST_FOLDER).join(name)
}

pub(super) fn read<T: DeserializeOwned>(data_dir: &Path, name: &str) -> Result<Option<T>, TrustError> {
    let path = path(data_dir, name);
    match fs::read(&path) {
        Ok(json) => {
            serde_json::from_slice(&json).map(Some).map_err(|e| TrustError::Damaged { path, reason: e.to_string() })
        }
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(TrustError::Disk { path, cause }),
    }
}

pub(super) fn write(data_dir: &Path, name: &str, content: &[u8]) -> Result<(), TrustError> {
    let write = || {
        let folder = path(data_dir, "");
        if !folder.exists() {
            DirBuilder::new().mode(0o700).create(folder)?;
            fs::File::open(data_dir)?.sync_all()?;
        }
        let mut file = DurableFile::with_mode(&path(data_dir, name), if name == CA { 0o644 } else { 0o600 })?;
        file.write_all(content)?;
        file.commit()
    };
    write().map_err(|cause| TrustError::Disk { path: path(data_dir, name), cause })
}
