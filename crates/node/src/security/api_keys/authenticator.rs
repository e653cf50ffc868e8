//! Finds out who holds a key, with at most one hash and no allocation.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use embermesh_core::api_keys::{Grant, Right};
use uuid::Uuid;

use super::action_keys::ActionKeys;
use super::host_key::{self, HostKeyError};
use super::{hash_for, sha256};
use crate::security::guest::GUEST;
use crate::security::trust::Trust;

/// The holder of a valid key.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) grant: Arc<Grant>,
    pub(crate) kind: KeyKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyKind {
    /// A key that all members know, with its id.
    User(Uuid),
    Host,
    Action,
}

pub(crate) struct Authenticator {
    pub(super) trust: Arc<Trust>,
    host_id: String,
    host_hash: [u8; 32],
    pub(super) action_keys: ActionKeys,
}

impl Caller {
    /// The key as the history of an action names it.
    pub(crate) fn key_name(&self) -> String {
        match self.kind {
            KeyKind::User(id) => id.to_string(),
            KeyKind::Host => "host".to_owned(),
            KeyKind::Action => "action".to_owned(),
        }
    }

    /// The holder of the host key, and every caller of an open mesh.
    pub(crate) fn host() -> Self {
        static ALL: LazyLock<Arc<Grant>> = LazyLock::new(|| Grant::new(GUEST, Right::ALL).into());
        Self { grant: ALL.clone(), kind: KeyKind::Host }
    }
}

impl Authenticator {
    pub(crate) fn new(trust: Arc<Trust>, data_dir: &Path) -> Result<Arc<Self>, HostKeyError> {
        let host = host_key::load_or_create(data_dir)?;
        let (host_hash, action_keys) = (sha256(&host.secret), ActionKeys::new(&host));
        Ok(Arc::new(Self { trust, host_id: host.id, host_hash, action_keys }))
    }

    /// The keys of the host and of actions count only on a connection that `is_local`.
    pub(crate) fn identify(&self, key: &str, is_local: bool) -> Option<Caller> {
        self.identify_at_ingress(key, is_local).filter(|caller| !caller.grant.is_visitor())
    }

    /// Also accepts the keys of visitors.
    pub(crate) fn identify_at_ingress(&self, key: &str, is_local: bool) -> Option<Caller> {
        let (id, secret) = key.split_once(':')?;
        // The timing of these comparisons can reveal only the hash.
        if is_local && id == self.host_id {
            return (sha256(secret) == self.host_hash).then(Caller::host);
        }
        match self.trust.api_keys().get(id) {
            Some(key) if hash_for(&key.grant, secret) == key.hash => {
                Some(Caller { grant: key.grant.clone(), kind: KeyKind::User(id.parse().ok()?) })
            }
            None if is_local => Some(Caller { grant: self.action_keys.check(id, secret)?, kind: KeyKind::Action }),
            _ => None,
        }
    }

    pub(crate) fn is_revoked(&self, id: Uuid) -> bool {
        self.trust.api_keys().get(&id.to_string()).is_none()
    }
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authenticator").finish_non_exhaustive()
    }
}
