//! The folder that the agent shares with one container. It is normally in the node's data folder. While that disk is
//! full or failing, a spare root is used, so that containers can still start.
//!
//! ```text
//! ROOT/ID/socket    where the proxy serves /init and /run
//! ROOT/ID/api       where the agent serves its API to an action that may call it (Docker engine)
//! ROOT/ID/siblings  where a function calls the services of its namespace (Docker engine)
//! ROOT/ID/warden    where the warden of the container's network connects
//! ROOT/ID/hosts     `/etc/hosts` of a container with its own network (process engine)
//! ROOT/ID/record    what the next agent needs to adopt a service (Docker engine)
//! ROOT/ID/run/busy  where a service tells the agent that it is busy
//! ROOT/ID/work      the action's own folder: cwd and HOME (process engine)
//! ROOT/ID/work/tmp  TMPDIR
//! ROOT/ID/tmp       /tmp of a confined process
//! ROOT/ID.binding   the revision of a container that began as a stem cell, or as an earlier revision of its stack (Docker engine)
//! ROOT/ID.compressed  the pages of its start that lie in zswap
//! ROOT/.PID.supervisor  where a supervisor awaits the next agent (process engine)
//! ROOT/.absence     what passes between agents and their keepers (Docker engine)
//! ROOT/.archives    the unpacked archives, which outlive the agent
//! ```

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use embermesh_host::remove_tree::remove_tree;
use nix::sys::statvfs::{FsFlags, Statvfs, statvfs};
use tokio::net::UnixListener;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::resident::in_memory;
use crate::service::ServiceSpec;

/// A disk with less free space counts as full.
const LEAST_FREE_BYTES: u64 = 4 << 20;
/// Space kept free on the spare root's disk for the temporary files of other programs.
const LEFT_TO_OTHERS_BYTES: u64 = 64 << 20;
/// Timeout for checking the usual disk. After it, the spare root is used if possible.
const DISK_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts to create a folder in the spare root, which the removal of another container may delete concurrently.
const MAKE_TRIES: u32 = 10;

const BINDING: &str = ".binding";
const COMPRESSED: &str = ".compressed";
/// The names of the agent's sockets in a container's folder.
pub(super) const API_SOCKET: &str = "api";
pub(super) const WARDEN_SOCKET: &str = "warden";
pub(super) const SIBLINGS_SOCKET: &str = "siblings";
pub(super) const BUSY_SOCKET: &str = "busy";
pub(super) const HOSTS: &str = "hosts";

/// The folder of one container.
#[derive(Debug, Clone)]
pub(super) struct Folder {
    path: PathBuf,
    /// The spare root, if this folder is in it. That root is created with its first folder and removed with its last.
    spare: Option<PathBuf>,
}

/// The parent folders of container folders.
#[derive(Debug, Clone)]
pub(super) struct Roots {
    usual: PathBuf,
    spare: PathBuf,
    /// Held while the usual disk is checked, so that a hung disk blocks only one thread.
    checking: Arc<Mutex<()>>,
}

/// What a container will do in its folder.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Needs {
    pub(super) bytes: u64,
    /// The container executes a file in the folder, which a `noexec` mount forbids.
    pub(super) executes: bool,
    /// The folder gets hard links to unpacked code, which can't lead to the spare root.
    pub(super) links: bool,
}

impl Roots {
    /// Creates the usual root if it is missing.
    pub(super) fn new(usual: &Path, spare: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(usual)?;
        Ok(Self { usual: usual.canonicalize()?, spare: spare.to_owned(), checking: Arc::default() })
    }

    pub(super) fn usual(&self) -> &Path {
        &self.usual
    }

    /// A folder on each disk that may get containers' folders. Files in memory count against a container's limit instead.
    pub(super) fn disks(&self) -> impl Iterator<Item = &Path> {
        self.spare.parent().filter(|spare| in_memory(spare).is_none()).into_iter().chain([self.usual()])
    }

    /// Chooses the folder for a new container.
    pub(super) async fn new_folder(&self, id: &str, needs: Needs) -> Result<Folder, String> {
        let usual = Folder::new(&self.usual, id)?;
        match self.usual_has_room(id, needs).await {
            Some(true) => Ok(usual),
            _ if self.spare_has_room(needs) => self.spare_folder(id),
            // The disk may only be slow.
            None => Ok(usual),
            Some(false) => Err(format!(
                "there is no room for the container's folder: {} is full or failing, and the spare {} is unusable: make room",
                self.usual.display(),
                self.spare.display()
            )),
        }
    }

    pub(super) async fn still_has_room(&self, id: &str, folder: &Folder, needs: Needs) -> bool {
        if folder.spare.is_some() {
            self.spare_has_room(needs)
        } else {
            self.usual_has_room(id, needs).await != Some(false)
        }
    }

    /// Locates the folder of a container that may already exist.
    pub(super) fn folder_of(&self, id: &str) -> Result<Folder, String> {
        let spare = self.spare_folder(id)?;
        if spare.path.exists() { Ok(spare) } else { Folder::new(&self.usual, id) }
    }

    fn spare_folder(&self, id: &str) -> Result<Folder, String> {
        Ok(Folder { spare: Some(self.spare.clone()), ..Folder::new(&self.spare, id)? })
    }

    /// Whether the usual disk has room for another container and is writable. A failing disk may show no error before a
    /// write. Returns `None` on a timeout.
    async fn usual_has_room(&self, id: &str, needs: Needs) -> Option<bool> {
        let (root, scratch) = (self.usual.clone(), self.usual.join(format!("{id}.probe")));
        let asked = async {
            let checking = self.checking.clone().lock_owned().await;
            let takes = spawn_blocking(move || {
                let _checking = checking;
                has_room(&root, LEAST_FREE_BYTES + needs.bytes)
                    && fs::create_dir(&scratch).and_then(|()| fs::remove_dir(&scratch)).is_ok()
            });
            takes.await.unwrap_or(false)
        };
        timeout(DISK_CHECK_TIMEOUT, asked).await.ok()
    }

    fn spare_has_room(&self, needs: Needs) -> bool {
        let Some(host) = self.spare.parent().filter(|_| !needs.links) else { return false };
        let forbids = |disk: Statvfs| disk.flags().contains(FsFlags::ST_NOEXEC);
        has_room(host, LEFT_TO_OTHERS_BYTES + needs.bytes) && !(needs.executes && statvfs(host).is_ok_and(forbids))
    }

    /// Removes the folders of earlier incarnations, except those that `stay` selects.
    pub(super) fn clear(&self, stay: impl Fn(&str) -> bool) -> io::Result<()> {
        clear_root(&self.usual, &stay)?;
        if self.spare.exists() {
            clear_root(&self.spare, &stay)?;
            // Fails harmlessly if a folder remains.
            fs::remove_dir(&self.spare).ok();
        }
        Ok(())
    }
}

/// Whether the disk of that folder can take so many more bytes.
pub fn has_room(folder: &Path, bytes: u64) -> bool {
    statvfs(folder).is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() >= bytes)
}

impl Folder {
    /// Checks that the id is a plain file name. Does not create the folder.
    fn new(root: &Path, id: &str) -> Result<Self, String> {
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if id.is_empty() || id.len() > 200 || id.starts_with('.') || !id.chars().all(plain) {
            return Err(format!("container id `{id}`: use letters, digits, `-`, `_` and `.`, at most 200"));
        }
        Ok(Self { path: root.join(id), spare: None })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.path.join("socket")
    }

    pub(super) fn binding(&self) -> PathBuf {
        self.beside(BINDING)
    }

    /// A container without a folder may have it too.
    pub(super) fn compressed_pages(&self) -> PathBuf {
        self.beside(COMPRESSED)
    }

    /// The container can't change such a file.
    fn beside(&self, ending: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(ending);
        path.into()
    }

    pub(super) fn work(&self) -> PathBuf {
        self.path.join("work")
    }

    pub(super) fn tmp(&self) -> PathBuf {
        self.path.join("tmp")
    }

    /// The socket that `path` names, if it lies directly in this folder. The action could later replace a subfolder by
    /// a link, and so lead the agent to any socket of the host.
    pub(super) fn own_socket(&self, path: &Path) -> Option<PathBuf> {
        let socket = self.path.join(path.file_name()?);
        let is_here = path.parent()?.canonicalize().ok()? == self.path.canonicalize().ok()?;
        (is_here && socket.symlink_metadata().ok()?.file_type().is_socket()).then_some(socket)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        self.make()?;
        DirBuilder::new().mode(0o700).recursive(true).create(self.work().join("tmp"))
    }

    /// Creates the folder for a confined process that runs as `owner`.
    pub(super) fn create_confined(&self, owner: (u32, u32)) -> io::Result<()> {
        self.create()?;
        fs::create_dir(self.tmp())?;
        let folders = [self.work().join("tmp"), self.work(), self.tmp(), self.path.clone()];
        folders.iter().try_for_each(|folder| std::os::unix::fs::chown(folder, Some(owner.0), Some(owner.1)))
    }

    /// Creates the folder without `work`, for a container that has its own file system and runs as `owner`.
    pub(super) fn create_for_socket(&self, owner: (u32, u32)) -> io::Result<()> {
        self.make()?;
        std::os::unix::fs::chown(&self.path, Some(owner.0), Some(owner.1))
    }

    /// Listens on a socket of the agent, which `owner` may connect to. Replaces the socket of an earlier incarnation.
    pub(super) fn listen(&self, name: &str, owner: (u32, u32)) -> io::Result<UnixListener> {
        // The folder's own path may be too long for a socket's address.
        let folder = fs::File::open(&self.path)?;
        let socket = format!("/proc/self/fd/{}/{name}", folder.as_raw_fd());
        fs::remove_file(&socket).ok();
        let listener = UnixListener::bind(&socket)?;
        // The container may have put a link there by now, which must not be followed.
        std::os::unix::fs::lchown(&socket, Some(owner.0), Some(owner.1))?;
        Ok(listener)
    }

    /// The part that a service's image gets to see.
    pub(super) fn run(&self) -> PathBuf {
        self.path.join("run")
    }

    /// Makes a service's busy socket before its program starts, which may become any user. Returns a copy.
    pub(super) fn listen_for_busy(&self, service: &ServiceSpec) -> io::Result<OwnedFd> {
        fs::create_dir_all(self.run())?;
        fs::set_permissions(self.run(), fs::Permissions::from_mode(0o755))?;
        let folder = fs::File::open(self.run())?;
        let socket = format!("/proc/self/fd/{}/{BUSY_SOCKET}", folder.as_raw_fd());
        fs::remove_file(&socket).ok();
        let listener = UnixListener::bind(&socket)?;
        let copy = listener.as_fd().try_clone_to_owned()?;
        service.busy.try_send(listener).ok();
        fs::set_permissions(socket, fs::Permissions::from_mode(0o666)).map(|()| copy)
    }

    fn make(&self) -> io::Result<()> {
        let Some(spare) = &self.spare else { return DirBuilder::new().mode(0o700).create(&self.path) };
        let mut made = Ok(());
        for _ in 0..MAKE_TRIES {
            DirBuilder::new().mode(0o700).recursive(true).create(spare)?;
            made = DirBuilder::new().mode(0o700).create(&self.path);
            if !made.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                break;
            }
        }
        made
    }

    pub(super) async fn remove(&self) -> Result<(), String> {
        let folder = self.clone();
        let removed = spawn_blocking(move || folder.remove_now()).await;
        removed
            .map_err(|error| error.to_string())?
            .map_err(|error| format!("cannot remove the container's folder: {error}"))
    }

    fn remove_now(&self) -> io::Result<()> {
        fs::remove_file(self.binding()).ok();
        fs::remove_file(self.compressed_pages()).ok();
        remove_tree(&self.path)?;
        if let Some(spare) = &self.spare {
            // Fails harmlessly if other folders remain.
            fs::remove_dir(spare).ok();
        }
        Ok(())
    }
}

fn clear_root(root: &Path, stay: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let stays = entry.file_name().to_str().is_some_and(|name| name == crate::archives::FOLDER || stay(name));
        if entry.file_type()?.is_dir() && !stays {
            Folder { path: entry.path(), spare: None }.remove_now()?;
        } else if entry.file_name().to_str().and_then(|name| name.strip_suffix(COMPRESSED)).is_some_and(|id| !stay(id))
        {
            fs::remove_file(entry.path()).ok();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs::Permissions;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn leftovers_are_removed_and_the_root_is_made() {
        let data = tempfile::tempdir().unwrap();
        let roots = Roots::new(&data.path().join("a/containers"), &data.path().join("spare")).unwrap();
        let root = roots.usual().to_owned();
        Folder::new(&root, "n1-7-1").unwrap().create().unwrap();
        let locked = root.join("n1-7-1/work/tmp");
        fs::set_permissions(&locked, Permissions::from_mode(0o500)).unwrap();
        fs::write(root.join("n1-7-1/work/file"), "x").unwrap();
        Folder::new(&root, "n1-7-2").unwrap().create().unwrap();
        roots.clear(|id| id == "n1-7-2").unwrap();
        assert!(!root.join("n1-7-1").exists() && root.join("n1-7-2").exists());
        roots.clear(|_| false).unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
    }

    #[test]
    fn the_spare_place_goes_with_the_last_folder_in_it() {
        let data = tempfile::tempdir().unwrap();
        let roots = Roots::new(data.path(), &data.path().join("spare")).unwrap();
        for id in ["c1", "c2"] {
            fs::create_dir_all(data.path().join("spare").join(id)).unwrap();
        }
        assert_eq!(roots.folder_of("c3").unwrap().path(), data.path().canonicalize().unwrap().join("c3"));
        for id in ["c1", "c2"] {
            assert!(data.path().join("spare").exists());
            roots.folder_of(id).unwrap().remove_now().unwrap();
        }
        assert!(!data.path().join("spare").exists());
    }

    #[tokio::test]
    async fn a_folder_is_in_the_spare_place_while_its_disk_lacks_the_room_or_does_not_answer() {
        let data = tempfile::tempdir().unwrap();
        let roots = Roots::new(&data.path().join("usual"), &data.path().join("spare")).unwrap();
        let is_spare = async |needs| roots.new_folder("c1", needs).await.unwrap().spare.is_some();
        assert!(!is_spare(Needs::default()).await);
        let nowhere = roots.new_folder("c1", Needs { bytes: u64::MAX / 2, ..Needs::default() }).await.unwrap_err();
        assert!(nowhere.contains("make room"), "{nowhere}");
        let hangs = roots.checking.clone().lock_owned().await;
        assert!(!is_spare(Needs { links: true, ..Needs::default() }).await);
        assert!(is_spare(Needs::default()).await);
        let folder = roots.new_folder("c1", Needs::default()).await.unwrap();
        assert!(!data.path().join("spare").exists(), "it is made with the folder");
        folder.create().unwrap();
        assert_eq!(roots.folder_of("c1").unwrap().path(), folder.path());
        folder.remove().await.unwrap();
        assert!(!data.path().join("spare").exists());
        drop(hangs);
        assert!(!is_spare(Needs::default()).await);
    }

    #[test]
    fn an_id_that_is_no_plain_file_name_is_refused() {
        for id in ["", ".", "..", "a/b", "../a", "a b", "a\0"] {
            assert!(Folder::new(Path::new("/root"), id).is_err(), "{id:?}");
        }
        assert!(Folder::new(Path::new("/root"), "n1-1758540000000000-3").is_ok());
    }

    #[test]
    fn only_a_socket_in_the_own_folder_is_accepted() {
        let data = tempfile::tempdir().unwrap();
        let folder = Folder::new(data.path(), "c1").unwrap();
        folder.create().unwrap();
        let [inside, below, outside] = [folder.path(), &folder.work(), data.path()].map(|folder| folder.join("s"));
        let _listeners = [&inside, &below, &outside].map(|socket| UnixListener::bind(socket).unwrap());
        let (link, file) = (folder.path().join("link"), folder.path().join("file"));
        std::os::unix::fs::symlink(&outside, &link).unwrap();
        fs::write(&file, "").unwrap();
        assert_eq!(folder.own_socket(&folder.work().join("../s")), Some(inside));
        for refused in [&below, &outside, &link, &file, &folder.work().join("../../s"), &PathBuf::from("s")] {
            assert_eq!(folder.own_socket(refused), None, "{}", refused.display());
        }
    }
}
