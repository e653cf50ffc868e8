//! What a node of a secured mesh checks peers and users with: [`trust`] between nodes, and [`api_keys`] of users.

pub mod api_keys;
pub(crate) mod caches;
pub(crate) mod guest;
pub(crate) mod peer_authorization;
pub mod trust;

use std::path::Path;
use std::sync::Arc;

use crate::peers::Peers;
use crate::security::api_keys::Authenticator;
use crate::security::api_keys::host_key::HostKeyError;
use crate::security::trust::{Dialer, Keyring, Trust};

/// Empty in an open mesh.
pub(crate) struct Security {
    trust: Option<Arc<Trust>>,
    authenticator: Option<Arc<Authenticator>>,
}

impl Security {
    pub(crate) fn new(
        keyring: Option<Arc<Keyring>>,
        dialer: Dialer,
        peers: &Arc<Peers>,
        data_dir: &Path,
    ) -> Result<Self, HostKeyError> {
        let trust = keyring.map(|keyring| Arc::new(Trust::new(keyring, dialer, peers.clone())));
        let authenticator = trust.clone().map(|trust| Authenticator::new(trust, data_dir)).transpose()?;
        Ok(Self { trust, authenticator })
    }

    pub(crate) fn trust(&self) -> Option<&Arc<Trust>> {
        self.trust.as_ref()
    }

    pub(crate) fn authenticator(&self) -> Option<&Arc<Authenticator>> {
        self.authenticator.as_ref()
    }
}
