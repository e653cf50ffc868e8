//! The data folder, which preserves a node's instance id, epoch and files across restarts.
//!
//! One agent holds it at a time. The `DataDir` owns two locks, both released when it is dropped: one in
//! the folder, and one for (this host, cluster, node id), so that a second agent with the same id is
//! refused even when it brings another folder.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

mod durable;
mod lock;

pub use durable::{
    DurableFile, create_folder_durably, is_full, overwrite, remove_durably, sync_folder_of, write_durably,
    write_if_changed,
};
use lock::{LockError, LockFile};
pub(crate) use lock::{check_owner, own_folder, runtime_dirs};

/// The folder of a secured node's secrets, and the file in it that makes the node a member.
pub const TRUST_FOLDER: &str = "trust";
pub const CREDENTIALS: &str = "credentials.json";
/// The layout that this version writes; a folder with a larger number is left alone.
const FORMAT: u32 = 1;
const IDENTITY: &str = "node.toml";
const EPOCH: &str = "epoch";
const LOCK: &str = "agent.lock";
/// Clock readings from the year 2100 on are ignored: epochs only rise, and gossip can't represent much later ones.
const LATEST_CLOCK_US: u64 = 4_102_444_800_000_000;
const HOST_LOCK_PATIENCE: Duration = Duration::from_secs(20);
/// The mode bit of folders like `/tmp`.
const STICKY: u32 = 0o1000;
const OF_IMAGES: &str = "docker";
const HOST_LOCK_POLL: Duration = Duration::from_millis(20);

/// A node's data folder, held by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    instance: Uuid,
    /// Serialises epochs within the process; the lock keeps other processes out.
    epoch: Mutex<()>,
    host_lock: LockFile,
    _lock: LockFile,
}

/// Why a data folder can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "data folder {path} belongs to node `{found}`, not to `{wanted}`: start with --node-id {found}, or give `{wanted}` a folder of its own with --data-dir"
    )]
    OtherNode { path: PathBuf, found: String, wanted: String },
    #[error(
        "data folder {path} belongs to cluster `{found}`, not to `{wanted}`: start with that cluster's name, or give this one a folder of its own with --data-dir"
    )]
    OtherCluster { path: PathBuf, found: String, wanted: String },
    #[error(
        "data folder {path} has format {found}, and this version knows formats up to {FORMAT}: start the newer version that wrote it, or use another folder"
    )]
    NewerFormat { path: PathBuf, found: u64 },
    #[error("data folder {path} is in use by {holder}: stop that agent first, or use another folder")]
    Locked { path: PathBuf, holder: String },
    #[error(
        "node `{node_id}` of cluster `{cluster}` already runs on this host ({holder}): stop that agent first, or choose another --node-id"
    )]
    NodeRuns { node_id: String, cluster: String, holder: String },
    #[error(
        "data folder {path} can't be written ({source}): make it writable for this user, or choose another with --data-dir"
    )]
    NotWritable { path: PathBuf, source: io::Error },
    #[error("{path} is not a folder: --data-dir needs one (it is created when missing)")]
    NotAFolder { path: PathBuf },
    #[error(
        "{path} is damaged ({reason}): restore it from a backup, or move the data folder away to start as a new node (its actions come back from peers), and put its `volumes` back"
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error(
        "no epoch is left above {highest}: a peer or {path} reports an impossibly high epoch; find out which, and leave the cluster with that node"
    )]
    EpochExhausted { path: PathBuf, highest: u64 },
    #[error("{path}: {source}: check the disk and the permissions")]
    Io { path: PathBuf, source: io::Error },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    node_id: String,
    cluster: String,
    /// UUID.
    instance: String,
}

/// Removes the files that a killed agent left on this host outside its data folder. Does nothing while the agent runs.
pub fn clear_host(folder: &Path, node_id: &str, cluster: &str) {
    let Ok(lock) = lock::take_for_host(&lock::runtime_dirs(), node_id, cluster, folder) else { return };
    // Listing the nodes removes the entries of dead ones.
    crate::local_nodes::running();
    let identity = read_identity(folder).ok().flatten();
    if let Some(instance) = identity.and_then(|identity| Uuid::parse_str(&identity.instance).ok()) {
        let spare = spare_containers_dir(&lock, instance);
        for folder in [spare.with_extension(OF_IMAGES), spare] {
            crate::remove_tree::remove_tree(&folder).ok();
        }
    }
}

/// The node id and the cluster that a folder belongs to. `None` if it is new or unreadable.
pub fn owner(folder: &Path) -> Option<(String, String)> {
    read_identity(folder).ok()?.map(|identity| (identity.node_id, identity.cluster))
}

fn spare_containers_dir(host_lock: &LockFile, instance: Uuid) -> PathBuf {
    host_lock.path().with_file_name(format!("containers-{instance}"))
}

/// Takes the host-wide lock `name` until the guard is dropped. Returns `None` after a timeout or if the lock can't be
/// created. The caller should then proceed without it.
pub async fn lock_on_host(name: &str) -> Option<LockFile> {
    let deadline = tokio::time::Instant::now() + HOST_LOCK_PATIENCE;
    while tokio::time::Instant::now() < deadline {
        match lock::take_on_host(&lock::runtime_dirs(), name, &lock::holder_text(None)) {
            Err(LockError::Held { .. }) => tokio::time::sleep(HOST_LOCK_POLL).await,
            taken => return taken.ok(),
        }
    }
    None
}

impl DataDir {
    /// Opens the folder of that node and takes both locks; creates the folder (mode 0700) when missing.
    pub fn open(path: impl AsRef<Path>, node_id: &str, cluster: &str) -> Result<Self, DataDirError> {
        Self::open_with(path.as_ref(), node_id, cluster, &lock::runtime_dirs())
    }

    /// UUID made with the folder.
    pub fn instance(&self) -> Uuid {
        self.instance
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Holds one folder per container, for its sockets and working files.
    pub fn containers_dir(&self) -> PathBuf {
        self.path.join("containers")
    }

    /// The fallback for `containers_dir` when the disk is full. It is in the host's runtime directory.
    pub fn spare_containers_dir(&self) -> PathBuf {
        spare_containers_dir(&self.host_lock, self.instance)
    }

    /// Both of these for Docker, where that runs beside the `process` engine.
    pub fn image_containers_dirs(&self) -> [PathBuf; 2] {
        [self.containers_dir(), self.spare_containers_dir()].map(|folder| folder.with_extension(OF_IMAGES))
    }

    /// Action code, by content hash.
    pub fn code_dir(&self) -> PathBuf {
        self.path.join("code")
    }

    /// The embedded store of actions and activation records.
    pub fn store_file(&self) -> PathBuf {
        self.path.join("store.redb")
    }

    /// Persists and returns the next epoch. It exceeds all earlier epochs of this folder and `highest_known`, the
    /// highest that peers know for this node id. It is at least `now_us`, if that time is plausible.
    pub fn next_epoch(&self, now_us: u64, highest_known: Option<u64>) -> Result<u64, DataDirError> {
        let _serial = self.epoch.lock();
        let path = self.path.join(EPOCH);
        let persisted = read_epoch(&path)?;
        let highest = persisted.max(highest_known.unwrap_or(0));
        let above = highest.checked_add(1).ok_or(DataDirError::EpochExhausted { path: path.clone(), highest })?;
        let epoch = if now_us < LATEST_CLOCK_US { above.max(now_us) } else { above };
        let text = format!("{epoch}\n");
        let written = match write_durably(&path, text.as_bytes()) {
            // The number never gets shorter, and lies in one sector, which a disk writes whole or not at all.
            Err(error) if is_full(&error) => overwrite(&path, text.as_bytes()).map_err(|_| error),
            written => written,
        };
        written.map_err(|source| unusable(&path, source))?;
        Ok(epoch)
    }

    /// Like `open`, with the host lock in the first writable folder of `runtime_dirs`. Agents that use another folder
    /// don't see the lock.
    pub fn open_with(
        path: &Path,
        node_id: &str,
        cluster: &str,
        runtime_dirs: &[PathBuf],
    ) -> Result<Self, DataDirError> {
        create_folder(path)?;
        close_if_empty(path);
        let path = path.canonicalize().map_err(|source| unusable(path, source))?;
        let lock = LockFile::take(&path.join(LOCK), &lock::holder_text(None)).map_err(|e| match e {
            LockError::Held { holder } => DataDirError::Locked { path: path.clone(), holder },
            LockError::Io { path, source } => unusable(&path, source),
        })?;
        let known = read_identity(&path)?;
        if let Some(identity) = &known {
            check_identity(&path, identity, node_id, cluster)?;
        }
        let host_lock = lock::take_for_host(runtime_dirs, node_id, cluster, &path).map_err(|e| match e {
            LockError::Held { holder } => {
                DataDirError::NodeRuns { node_id: node_id.to_owned(), cluster: cluster.to_owned(), holder }
            }
            LockError::Io { path, source } => DataDirError::Io { path, source },
        })?;
        let instance = match known {
            Some(identity) => Uuid::parse_str(&identity.instance).map_err(|_| DataDirError::Corrupt {
                path: path.join(IDENTITY),
                reason: format!("instance `{}` is no UUID", identity.instance.escape_debug()),
            })?,
            None => write_identity(&path, node_id, cluster)?,
        };
        let dir = Self { path, instance, epoch: Mutex::new(()), host_lock, _lock: lock };
        for folder in [dir.containers_dir(), dir.code_dir()] {
            create_folder(&folder)?;
        }
        Ok(dir)
    }
}

fn create_folder(path: &Path) -> Result<(), DataDirError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => return Err(DataDirError::NotAFolder { path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(unusable(path, source)),
    }
    create_folder_durably(path, 0o700).map_err(|source| unusable(path, source))
}

/// A folder that was made for the node, as by `mkdir` or Kubernetes, becomes as private as one that the node makes.
/// One with other contents may be shared, so there the node's own files and folders are private instead.
fn close_if_empty(folder: &Path) {
    let is_empty = |mut entries: fs::ReadDir| entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found"));
    let is_for_all = folder.metadata().is_ok_and(|metadata| metadata.permissions().mode() & STICKY != 0);
    if !is_for_all && folder.read_dir().is_ok_and(is_empty) {
        make_private(folder);
    }
}

/// Takes all rights away from other users. Only the owner can, and not every file system has such rights.
pub fn make_private(path: &Path) {
    let mode = path.metadata().map(|metadata| metadata.permissions().mode());
    if let Some(mode) = mode.ok().filter(|mode| mode & 0o077 != 0) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o077)).ok();
    }
}

fn read_identity(folder: &Path) -> Result<Option<Identity>, DataDirError> {
    /// The field that all formats share, including future ones.
    #[derive(Deserialize)]
    struct AnyFormat {
        format: u64,
    }

    let path = folder.join(IDENTITY);
    let corrupt = |reason: String| DataDirError::Corrupt { path: path.clone(), reason };
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // An epoch file without an identity file means that the identity was lost. A new instance must not inherit
            // the old one's state.
            if folder.join(EPOCH).exists() {
                return Err(corrupt("it is missing, though the folder has been used".to_owned()));
            }
            return Ok(None);
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(corrupt("it is not text".to_owned())),
        Err(source) => return Err(unusable(&path, source)),
    };
    let AnyFormat { format } = toml::from_str(&text).map_err(|e| corrupt(e.message().to_owned()))?;
    if format > u64::from(FORMAT) {
        return Err(DataDirError::NewerFormat { path: folder.to_owned(), found: format });
    }
    toml::from_str(&text).map(Some).map_err(|e| corrupt(e.message().to_owned()))
}

fn check_identity(path: &Path, identity: &Identity, node_id: &str, cluster: &str) -> Result<(), DataDirError> {
    if identity.cluster != cluster {
        let (found, wanted) = (identity.cluster.clone(), cluster.to_owned());
        return Err(DataDirError::OtherCluster { path: path.to_owned(), found, wanted });
    }
    if identity.node_id != node_id {
        let (found, wanted) = (identity.node_id.clone(), node_id.to_owned());
        return Err(DataDirError::OtherNode { path: path.to_owned(), found, wanted });
    }
    Ok(())
}

fn write_identity(folder: &Path, node_id: &str, cluster: &str) -> Result<Uuid, DataDirError> {
    let path = folder.join(IDENTITY);
    let instance = Uuid::new_v4();
    let identity = Identity {
        format: FORMAT,
        node_id: node_id.to_owned(),
        cluster: cluster.to_owned(),
        instance: instance.to_string(),
    };
    let text =
        toml::to_string(&identity).map_err(|e| DataDirError::Corrupt { path: path.clone(), reason: e.to_string() })?;
    write_durably(&path, text.as_bytes()).map_err(|source| unusable(&path, source))?;
    Ok(instance)
}

fn read_epoch(path: &Path) -> Result<u64, DataDirError> {
    let corrupt = |reason: String| DataDirError::Corrupt { path: path.to_owned(), reason };
    match fs::read_to_string(path) {
        Ok(text) => {
            let number = text.trim_suffix('\n');
            number.parse().map_err(|_| corrupt(format!("`{}` is no epoch", number.escape_debug())))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(corrupt("it is not text".to_owned())),
        Err(source) => Err(unusable(path, source)),
    }
}

fn unusable(path: &Path, source: io::Error) -> DataDirError {
    match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            DataDirError::NotWritable { path: path.to_owned(), source }
        }
        io::ErrorKind::NotADirectory => DataDirError::NotAFolder { path: path.to_owned() },
        _ => DataDirError::Io { path: path.to_owned(), source },
    }
}

#[cfg(test)]
mod tests;

/// Whether no node has ever started in the data folder.
pub fn is_unused(data_dir: &Path) -> bool {
    data_dir.join(EPOCH).try_exists().is_ok_and(|exists| !exists)
}

/// Whether the data folder belongs to a secured mesh.
pub fn is_secured(data_dir: &Path) -> bool {
    data_dir.join(TRUST_FOLDER).join(CREDENTIALS).exists()
}
