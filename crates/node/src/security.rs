//! What a node of a secured mesh checks peers and users with.

use std::path::Path;
use std::sync::Arc;

use crate::api_keys::Authenticator;
use crate::api_keys::host_key::HostKeyError;
use crate::peers::Peers;
use crate::trust::{Keyring, Trust};

/// Empty in an open mesh.
pub(crate) struct Security {
    trust: Option<Arc<Trust>>,
    authenticator: Option<Arc<Authenticator>>,
}

impl Security {
    pub(crate) fn new(
        keyring: Option<Arc<Keyring>>,
        peers: &Arc<Peers>,
        data_dir: &Path,
    ) -> Result<Self, HostKeyError> {
        let trust = keyring.map(|keyring| Arc::new(Trust::new(keyring, peers.clone())));
        let authenticator = trust.clone().map(|trust| Authenticator::new(trust, data_dir)).transpose()?;
        Ok(Self { trust, authenticator })
    }

    pub(crate) fn trust(&self) -> Option<&Arc<Trust>> {
        self.trust.as_ref()
    }

    pub(crate) fn authenticator(&self) -> Option<&Arc<Authenticator>> {
        self.authenticator.as_ref()
    }

    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.trust().map(|trust| trust.keyring().as_ref())
    }
}
