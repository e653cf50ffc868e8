//! The certificate that a secured node shows to users: its own, or the operator's.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::server::ClientHello;
use rustls::{ServerConfig, SignatureScheme};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::certificates::pem::{CertificateError, RELOAD_EVERY, parse, read};
use crate::config::ListenSection;
use crate::security::trust::Trust;

#[derive(Debug)]
pub(crate) enum ApiCertificate {
    Mesh(Arc<Trust>),
    Operator { mesh: Arc<Trust>, files: [PathBuf; 2], current: watch::Sender<Arc<ServerConfig>> },
}

impl ApiCertificate {
    /// `None` in an open mesh.
    pub(crate) async fn load(
        listen: &ListenSection,
        trust: Option<&Arc<Trust>>,
    ) -> Result<Option<Self>, CertificateError> {
        let Some(files) = listen.tls_cert.clone().zip(listen.tls_key.clone()).map(Into::into) else {
            return Ok(trust.cloned().map(Self::Mesh));
        };
        let mesh = trust.ok_or(CertificateError::OpenMesh)?.clone();
        let config = parse(&files, &read(&files).await?)?;
        Ok(Some(Self::Operator { mesh, files, current: watch::Sender::new(config) }))
    }

    pub(super) fn config(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        // A command with a pin accepts only the mesh's certificates, and offers only their scheme.
        let has_pin =
            hello.server_name().is_none() && hello.signature_schemes() == [SignatureScheme::ECDSA_NISTP256_SHA256];
        match self {
            Self::Mesh(trust) => trust.api_tls(),
            Self::Operator { mesh, .. } if has_pin => mesh.api_tls(),
            Self::Operator { current, .. } => current.borrow().clone(),
        }
    }

    /// Reloads the operator's files whenever they change.
    pub(super) async fn follow_files(&self) {
        let Self::Operator { files, current, .. } = self else { return };
        let mut seen = None;
        loop {
            sleep(RELOAD_EVERY).await;
            let contents = read(files).await;
            if seen.replace(contents.clone()) == seen {
                continue;
            }
            match contents.and_then(|contents| parse(files, &contents)) {
                Ok(config) => drop(current.send_replace(config)),
                Err(error) => tracing::warn!(%error, "the API keeps its previous certificate"),
            }
        }
    }
}
