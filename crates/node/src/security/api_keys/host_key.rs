//! The key by which commands on a node's own host get in. It is not replicated, so it is worthless at other nodes.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use embermesh_host::data_dir::DurableFile;

use super::PlainKey;

#[derive(Debug, thiserror::Error)]
#[error("the host's API key {} can't be used ({cause}): the agent makes a new one at its start if the file is missing", path.display())]
pub struct HostKeyError {
    path: PathBuf,
    cause: io::Error,
}

/// The host key of a secured data folder, as `uuid:secret`.
pub fn read(data_dir: &Path) -> Result<String, HostKeyError> {
    load(data_dir).map(|key| key.text())
}

pub(super) fn load_or_create(data_dir: &Path) -> Result<PlainKey, HostKeyError> {
    match load(data_dir) {
        Err(HostKeyError { path, cause }) if cause.kind() == io::ErrorKind::NotFound => {
            create(&path).map_err(|cause| HostKeyError { path, cause })
        }
        loaded => loaded,
    }
}

fn load(data_dir: &Path) -> Result<PlainKey, HostKeyError> {
    let path = data_dir.join("trust/host.key");
    let parse = |text: String| PlainKey::parse(text.trim()).ok_or_else(|| io::Error::other("it is damaged"));
    fs::read_to_string(&path).and_then(parse).map_err(|cause| HostKeyError { path, cause })
}

fn create(path: &Path) -> io::Result<PlainKey> {
    let (key, mut file) = (PlainKey::random()?, DurableFile::with_mode(path, 0o600)?);
    writeln!(file, "{}", key.text())?;
    file.commit().map(|()| key)
}
