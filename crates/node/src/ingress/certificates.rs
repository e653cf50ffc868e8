//! The operator's certificates: a folder with pairs of `NAME.crt` and `NAME.key`, which may change at any time.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::fs;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::api::CertificateError;
use crate::api::certificate::{RELOAD_EVERY, parse, read};

pub(crate) struct Certificates {
    folder: PathBuf,
    /// By the file of the chain.
    current: watch::Sender<BTreeMap<PathBuf, Pair>>,
}

struct Pair {
    texts: [String; 2],
    leaf: CertificateDer<'static>,
    config: Arc<ServerConfig>,
}

impl Certificates {
    pub(crate) async fn load(folder: &Path) -> Result<Self, CertificateError> {
        let folder = fs::canonicalize(folder).await.map_err(|error| unusable(folder, error))?;
        let certificates = Self { folder, current: watch::Sender::default() };
        certificates.reload().await.pop().map_or(Ok(certificates), Err)
    }

    /// The first certificate that is valid for the name, or else the first of all.
    pub(super) fn config(&self, name: Option<&str>) -> Option<Arc<ServerConfig>> {
        let (current, name) = (self.current.borrow(), name.and_then(|name| ServerName::try_from(name).ok()));
        let fits = |pair: &Pair, name: &ServerName<'_>| {
            ParsedCertificate::try_from(&pair.leaf).is_ok_and(|leaf| verify_server_name(&leaf, name).is_ok())
        };
        let fitting = name.and_then(|name| current.values().find(|pair| fits(pair, &name)));
        Some(fitting.or(current.values().next())?.config.clone())
    }

    pub(super) async fn follow_files(&self) {
        let mut told = Vec::new();
        loop {
            sleep(RELOAD_EVERY).await;
            let errors = self.reload().await;
            for error in errors.iter().filter(|error| !told.contains(*error)) {
                tracing::warn!(%error, "the ingress keeps the previous certificate of that name, if it had one");
            }
            told = errors;
        }
    }

    /// One broken pair does not keep the others from being renewed.
    async fn reload(&self) -> Vec<CertificateError> {
        let chains = match self.chains().await {
            Ok(chains) if chains.is_empty() => return vec![unusable(&self.folder, "it has no certificate")],
            Ok(chains) => chains,
            Err(error) => return vec![unusable(&self.folder, error)],
        };
        let mut errors = Vec::new();
        for chain in &chains {
            errors.extend(self.reload_pair(chain).await.err().map(|error| match error {
                CertificateError::Unusable { path, cause } => unusable(&path, cause),
                other => other,
            }));
        }
        self.current.send_modify(|current| current.retain(|chain, _| chains.contains(chain)));
        errors
    }

    async fn chains(&self) -> io::Result<Vec<PathBuf>> {
        let (mut entries, mut chains) = (fs::read_dir(&self.folder).await?, Vec::new());
        while let Some(entry) = entries.next_entry().await? {
            // Kubernetes puts the issuer's certificate beside the pair.
            if entry.path().extension().is_some_and(|ending| ending == "crt") && entry.file_name() != "ca.crt" {
                chains.push(entry.path());
            }
        }
        Ok(chains)
    }

    async fn reload_pair(&self, chain: &Path) -> Result<(), CertificateError> {
        let files = [chain.to_owned(), chain.with_extension("key")];
        if fs::canonicalize(&files[1]).await.is_ok_and(|key| !key.starts_with(&self.folder)) {
            return Err(unusable(&files[1], "it links out of the folder, where actions might read it; copy it"));
        }
        let texts = read(&files).await?;
        if self.current.borrow().get(chain).is_none_or(|known| known.texts != texts) {
            let mut config = parse(&files, &texts)?;
            Arc::make_mut(&mut config).alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
            let leaf = CertificateDer::from_pem_slice(texts[0].as_bytes()).map_err(|error| unusable(chain, error))?;
            self.current.send_modify(|current| drop(current.insert(chain.to_owned(), Pair { texts, leaf, config })));
        }
        Ok(())
    }
}

fn unusable(path: &Path, cause: impl ToString) -> CertificateError {
    CertificateError::OfServices { path: path.to_owned(), cause: cause.to_string() }
}
