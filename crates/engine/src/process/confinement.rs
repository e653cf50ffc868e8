//! Keeps an action from the files, sockets and processes of its host.
//!
//! The first process of the container's PID namespace confines itself, and then becomes the proxy:
//!
//! 1. It enters new mount and IPC namespaces, and a root of its own (`root_fs`).
//! 2. It gives up its capabilities. Under root it becomes an unprivileged user. Under any other user it was root of the
//!    supervisor's user namespace, and becomes that user again in a nested one, which has no rights over the mounts.
//! 3. Landlock cuts it off from the host's abstract Unix sockets, which have no file to hide (Linux 6.12 and newer).
//! 4. It takes a filter for system calls (`system_calls`).

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use landlock::{Ruleset, RulesetAttr, Scope};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{getegid, geteuid, setgid, setgroups, setuid};
use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::root_fs::RootFs;
use super::supervisor::enter_user_namespace;
use super::{Isolation, system_calls, volume_link};
use crate::ACTION_USER;
use crate::folder::HOSTS;
use crate::network::internal::HOSTS_FILE;
use crate::service::VolumeSpec;

/// The confinement of one container. The agent passes it to the supervisor as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Confinement {
    pub(super) isolation: Isolation,
    /// The action's user and group on the host.
    pub(super) user: (u32, u32),
    /// The container's folder and its `/tmp`. A check has none, so that a full disk can't fail it.
    pub(super) own_folders: Option<[PathBuf; 2]>,
    /// A service's volume: its path in the container, and on the host.
    pub(super) volume: Option<[PathBuf; 2]>,
    /// What the action may read besides the system's software.
    pub(super) shown: Vec<PathBuf>,
    /// What stays out even if it lies among that.
    pub(super) hidden: Vec<PathBuf>,
}

impl Confinement {
    /// For this process's user. Root gets no user namespace, in which its actions would still own root's files.
    pub(super) fn new() -> Self {
        let (isolation, user) = match geteuid().is_root() {
            true => (Isolation::PidNamespace, ACTION_USER),
            false => (Isolation::UserAndPidNamespace, (geteuid().as_raw(), getegid().as_raw())),
        };
        Self { isolation, user, own_folders: None, volume: None, shown: Vec::new(), hidden: Vec::new() }
    }

    /// Lets the action write the volume's folders, and lock it.
    pub(super) fn add_volume(&mut self, volume: &VolumeSpec) -> io::Result<()> {
        self.shown.push(volume.lock.clone());
        self.volume = volume.folders.first().map(|folder| [volume_link::path_of(volume), folder.clone()]);
        fs::set_permissions(&volume.lock, fs::Permissions::from_mode(0o644))?;
        volume.folders.iter().try_for_each(|folder| self.take_over(folder, &volume.lock))
    }

    /// Gives the user a folder that came from a peer, or from a container that was not confined.
    fn take_over(&self, top: &Path, lock: &Path) -> io::Result<()> {
        let (uid, gid) = self.user;
        if top.metadata()?.uid() == uid {
            return Ok(());
        }
        // A process that still had the volume could put a link in the place of a folder.
        let lock = fs::File::open(lock)?;
        lock.try_lock()?;
        let mut folders = vec![top.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder)? {
                let entry = entry?;
                lchown(entry.path(), Some(uid), Some(gid))?;
                folders.extend(entry.file_type()?.is_dir().then(|| entry.path()));
            }
        }
        chown(top, Some(uid), Some(gid))
    }

    /// Confines this process, which must have one thread. Its next `exec` drops the last capabilities.
    pub(super) fn apply(&self, has_cgroup: bool) -> Result<(), Failure> {
        let no_folder = |error: io::Error| format!("cannot use the container's folder: {error}");
        let workdir = env::current_dir().map_err(no_folder)?;
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC)
            .map_err(|error| Failure::of("mount and IPC namespaces were refused", error))?;
        // The action's user must be able to pass the folders that lead to each mount.
        umask(Mode::S_IWGRP | Mode::S_IWOTH);
        self.root_fs(&workdir, has_cgroup).map_err(no_folder)?.enter()?;
        env::set_current_dir(workdir).map_err(no_folder)?;
        self.change_user().map_err(|error| Failure::of(format!("cannot become user {}", self.user.0), error))?;
        let restrict = || Ruleset::default().scope(Scope::AbstractUnixSocket)?.create()?.restrict_self();
        restrict().map_err(|error| format!("cannot apply Landlock: {error}"))?;
        system_calls::filter().map_err(|error| match error {
            seccompiler::Error::Seccomp(refusal) => Failure::of("cannot filter system calls", refusal),
            other => format!("cannot filter system calls: {other}").into(),
        })
    }

    fn root_fs(&self, home: &Path, has_cgroup: bool) -> io::Result<RootFs> {
        let mut root = RootFs::new();
        if has_cgroup {
            root.add_cgroup();
        }
        self.shown.iter().for_each(|path| root.show(path));
        self.hidden.iter().for_each(|path| root.hide(path));
        self.volume.iter().for_each(|[path, folder]| root.add_writable(path, folder));
        if let Some([folder, tmp]) = &self.own_folders {
            root.add_own_folders(folder, tmp)?;
            if let Ok(hosts) = folder.join(HOSTS).canonicalize() {
                root.add_writable(HOSTS_FILE.as_ref(), &hosts);
            }
        }
        let (user, group) = self.user;
        root.add_text("/etc/passwd", format!("action:x:{user}:{group}::{}:/bin/sh\n", home.display()));
        root.add_text("/etc/group", format!("action:x:{group}:\n"));
        Ok(root)
    }

    fn change_user(&self) -> io::Result<()> {
        if self.isolation == Isolation::UserAndPidNamespace {
            return enter_user_namespace(self.user);
        }
        let (user, group) = self.user;
        // Scripts open their pipes again by these names, which only the owner may do.
        for stream in ["/dev/stdin", "/dev/stdout", "/dev/stderr"] {
            if fs::metadata(stream)?.file_type().is_fifo() {
                chown(stream, Some(user), Some(group))?;
            }
        }
        setgroups(&[])?;
        setgid(group.into())?;
        setuid(user.into())?;
        if !fs::read_to_string("/proc/self/status")?.contains("CapPrm:\t0000000000000000") {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the agent's securebits preserve its capabilities"));
        }
        Ok(())
    }
}
