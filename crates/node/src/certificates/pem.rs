//! Reads a chain of certificates and its key.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use embermesh_types::text;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::verifier::PROVIDER;

/// How soon a renewed certificate is served.
pub(crate) const RELOAD_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("listen.tls_cert is set, but an open node serves no TLS: secure it with `embermesh init` or `join`")]
    OpenMesh,
    #[error(
        "{} can't be used ({cause}): listen.tls_cert names a PEM chain that begins with the server's certificate, and listen.tls_key its unencrypted key",
        path.display()
    )]
    Unusable { path: PathBuf, cause: String },
    #[error(
        "{} can't be used ({cause}): services.certificates names the folder of certbot or lego, or one with pairs of a PEM chain NAME.crt and its unencrypted key NAME.key",
        path.display()
    )]
    OfServices { path: PathBuf, cause: String },
}

pub(crate) async fn read([chain, key]: &[PathBuf; 2]) -> Result<[String; 2], CertificateError> {
    Ok([read_text(chain).await?, read_text(key).await?])
}

async fn read_text(file: &Path) -> Result<String, CertificateError> {
    let bytes = tokio::fs::read(file).await.map_err(|error| unusable(file, error))?;
    text::decode(bytes).map_err(|_| unusable(file, "it is not text; `openssl` converts DER and PKCS #12 to PEM"))
}

pub(crate) fn parse(
    [chain_file, key_file]: &[PathBuf; 2],
    [chain, key]: &[String; 2],
) -> Result<Arc<ServerConfig>, CertificateError> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain =
        chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| unusable(chain_file, "no valid PEM chain"))?;
    if x509_parser::parse_x509_certificate(&chain[0]).is_ok_and(|(_, own)| own.version().0 == 0) {
        return Err(unusable(chain_file, "it is of X.509 version 1; make it again with a subjectAltName"));
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok();
    let key = key.filter(|key| PROVIDER.key_provider.load_private_key(key.clone_key()).is_ok()).ok_or_else(|| {
        unusable(key_file, "it has no unencrypted key of RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519")
    })?;
    let builder = ServerConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
    let config = builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    config.map(Arc::new).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => unusable(chain_file, "its first certificate is for another key"),
        other => unusable(chain_file, other),
    })
}

pub(super) fn unusable(path: &Path, cause: impl Display) -> CertificateError {
    CertificateError::Unusable { path: path.to_owned(), cause: cause.to_string() }
}
