//! The operator's certificates, in a folder that may change at any time. A broken file costs only its own certificate.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use tokio::fs;

use super::certificate::Certificate;
use super::pem::{CertificateError, read};
use crate::config::ServicesSection;

/// certbot's pairs are in `live/NAME`.
const DEPTH: usize = 2;
/// Other folders of certbot and lego have revoked certificates.
const CURRENT: [&str; 2] = ["live", "certificates"];

pub(crate) struct Folder {
    path: PathBuf,
    /// What confined actions can't see.
    hidden: PathBuf,
    /// By the file of the chain.
    pairs: RwLock<BTreeMap<PathBuf, Pair>>,
    errors: Mutex<Vec<CertificateError>>,
}

struct Pair {
    texts: [String; 2],
    certificate: Arc<Certificate>,
}

impl Folder {
    /// Fails only if the configured folder is missing, since that could not be hidden from actions.
    pub(crate) async fn load(settings: &ServicesSection) -> Result<Option<Self>, CertificateError> {
        let Some((path, hidden)) = settings.certificates.clone().zip(settings.key_folder()) else { return Ok(None) };
        let hidden = fs::canonicalize(hidden).await.map_err(|error| unusable(&path, error))?;
        let folder = Self { path, hidden, pairs: RwLock::default(), errors: Mutex::default() };
        folder.reload().await;
        Ok(Some(folder))
    }

    /// In the order of their files.
    pub(super) fn all(&self) -> Vec<Arc<Certificate>> {
        self.pairs.read().values().map(|pair| pair.certificate.clone()).collect()
    }

    pub(super) fn errors(&self) -> Vec<CertificateError> {
        self.errors.lock().clone()
    }

    pub(super) async fn reload(&self) {
        let mut errors = Vec::new();
        let mut unreadable = Vec::new();
        let mut found = BTreeMap::new();
        let mut unread = vec![(self.path.clone(), 0)];
        while let Some((folder, depth)) = unread.pop() {
            match list(&folder, &mut found).await {
                Ok(below) if depth < DEPTH => unread.extend(below.into_iter().map(|folder| (folder, depth + 1))),
                Ok(_) => {}
                Err(error) => {
                    errors.push(unusable(&folder, error));
                    unreadable.push(folder);
                }
            }
        }
        if found.is_empty() {
            errors.push(unusable(&self.path, "it has no certificate"));
        } else {
            let is_unknown = |chain: &Path| unreadable.iter().any(|folder| chain.starts_with(folder));
            self.pairs.write().retain(|chain, _| found.contains_key(chain) || is_unknown(chain));
        }
        for files in found {
            errors.extend(self.reload_pair(files.into()).await.err().map(|error| match error {
                CertificateError::Unusable { path, cause } => unusable(&path, cause),
                other => other,
            }));
        }
        let mut told = self.errors.lock();
        for error in errors.iter().filter(|error| !told.contains(error)) {
            tracing::warn!(%error, "the ingress keeps the previous certificate of that name, if it had one");
        }
        *told = errors;
    }

    async fn reload_pair(&self, files: [PathBuf; 2]) -> Result<(), CertificateError> {
        let [chain, key] = &files;
        if fs::canonicalize(key).await.is_ok_and(|key| !key.starts_with(&self.hidden)) {
            return Err(unusable(key, "it links out of the folder, where actions might read it; copy it"));
        }
        let texts = read(&files).await?;
        if self.pairs.read().get(chain).is_none_or(|known| known.texts != texts) {
            let certificate = Arc::new(Certificate::parse(&files, &texts)?);
            self.pairs.write().insert(chain.clone(), Pair { texts, certificate });
        }
        Ok(())
    }
}

/// Adds each chain of the folder with the file of its key, and returns the folders below.
async fn list(folder: &Path, found: &mut BTreeMap<PathBuf, PathBuf>) -> io::Result<Vec<PathBuf>> {
    let mut entries = fs::read_dir(folder).await?;
    let mut below = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        // Kubernetes and lego put the issuer's certificate beside the pair.
        let is_issuers = name == "ca.crt" || name.ends_with(".issuer.crt");
        if is_issuers || name.starts_with('.') {
            continue;
        }
        if entry.file_type().await?.is_dir() {
            let has_pairs = CURRENT.contains(&&*name) || fs::symlink_metadata(path.join("fullchain.pem")).await.is_ok();
            below.extend(has_pairs.then_some(path));
        } else if name == "fullchain.pem" {
            found.insert(path, folder.join("privkey.pem"));
        } else if name.ends_with(".crt") {
            found.insert(path.clone(), path.with_extension("key"));
        }
    }
    Ok(below)
}

fn unusable(path: &Path, cause: impl ToString) -> CertificateError {
    CertificateError::OfServices { path: path.to_owned(), cause: cause.to_string() }
}
