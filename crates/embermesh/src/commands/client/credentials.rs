//! The key that a client sends, and the certificates that it accepts.

use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use embermesh_node::config::path;
use embermesh_node::security::trust::CaPin;
use embermesh_node::verifier;
use embermesh_types::text;
use hyper::header::HeaderValue;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

#[derive(Debug)]
pub(crate) struct Credentials {
    pub(crate) authorization: Option<HeaderValue>,
    pub(crate) tls: ClientConfig,
}

/// No key, and no trusted certificate.
impl Default for Credentials {
    fn default() -> Self {
        Self { authorization: None, tls: trusting(Vec::new()) }
    }
}

/// The header for a key. The error does not repeat the text, which may be a secret.
pub(crate) fn authorization(key: &str) -> Result<HeaderValue, String> {
    let header = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(key)));
    let header = header.ok().filter(|_| key.contains(':'));
    let mut header =
        header.ok_or("this is no API key: give all of UUID:SECRET, as `embermesh key create` printed it")?;
    header.set_sensitive(true);
    Ok(header)
}

/// Trusts the mesh with this pin at any address, or the certificates of this PEM file and those that they have signed.
pub(crate) fn trusting_ca(pin_or_file: &str) -> Result<ClientConfig, String> {
    if let Ok(pin) = pin_or_file.parse::<CaPin>() {
        return pin.client_config().map_err(|error| error.to_string());
    }
    let wrong = |why: String| format!("`{pin_or_file}` is neither a pin of 64 hex digits nor a PEM file ({why})");
    let file = path::expand(Path::new(pin_or_file)).map_err(|why| wrong(why.to_string()))?;
    let bytes = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
    let pem = text::decode(bytes).map_err(|error| wrong(error.to_string()))?;
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(trusting(certificates)),
        _ => Err(wrong("it has no valid certificate; `embermesh key ca` prints the mesh's".to_owned())),
    }
}

/// Trusts the CAs of the operating system, and that of a secured data folder.
pub(crate) fn trusting_host(data_dir: Option<&Path>) -> ClientConfig {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    certificates.extend(data_dir.and_then(|folder| CertificateDer::from_pem_file(folder.join("trust/ca.pem")).ok()));
    trusting(certificates)
}

fn trusting(certificates: Vec<CertificateDer<'static>>) -> ClientConfig {
    verifier::trusting(certificates).with_no_client_auth()
}
