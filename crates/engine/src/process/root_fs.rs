//! The file system of a confined container: an empty root, into which chosen parts of the host are mounted at their
//! usual paths. Whatever is not listed does not exist there, such as home folders, `/run`, `/var` and disk devices.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{chdir, pivot_root};

use super::cgroup_view;
use super::failure::Failure;
use super::supervisor::OWN_BINARY;

/// This program's path in the new root.
pub(super) const PROGRAM: &str = "/.embermesh";
/// The new root is assembled over this folder, which always exists and holds nothing that the root needs.
const STAGING: &str = "/proc/sys";
/// Installed software, and the description of the processors.
const SYSTEM: &str = "/usr /bin /sbin /lib /lib32 /lib64 /nix/store /gnu/store /snap /home/linuxbrew/.linuxbrew \
                      /run/current-system/sw /var/lib/ca-certificates /sys/devices/system/cpu";
/// What programs read in `/etc`. The rest may hold keys that the agent's user can read.
const ETC: &str = "alternatives ca-certificates chromium.d crypto-policies fonts gai.conf host.conf hosts ld.so.cache \
                   localtime mime.types nsswitch.conf os-release pki/ca-trust pki/tls/cert.pem pki/tls/certs pki/tls/openssl.cnf \
                   protocols resolv.conf services ssl/ca-bundle.pem ssl/cert.pem ssl/certs ssl/openssl.cnf timezone";
/// How the names of versioned folders in `/etc` begin, into which installed runtimes link.
const ETC_PREFIXES: [&str; 2] = ["java", "python3"];
const DEVICES: [&str; 5] = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom"];
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "fd/0"),
    ("/dev/stdout", "fd/1"),
    ("/dev/stderr", "fd/2"),
];
/// As in Docker.
const SHARED_MEMORY: &str = "mode=1777,size=64m";
/// The container's own terminals. The host has 4,096 for all.
const TERMINALS: &str = "newinstance,ptmxmode=666,max=64";
const RESTRICTED: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);
const NONE: Option<&str> = None;

/// The plan of a root. A folder sorts before its content, so the entry with the longest path decides.
#[derive(Debug)]
pub(super) struct RootFs(BTreeMap<PathBuf, Entry>);

#[derive(Debug)]
enum Entry {
    ReadOnly,
    /// Covers a path that lies in a read-only folder.
    Hidden,
    /// With its path on the host.
    Writable(PathBuf),
    Link(PathBuf),
    Text(String),
    SharedMemory,
    Terminals,
    Proc,
    Cgroup,
    Program,
}

impl RootFs {
    /// What every container has.
    pub(super) fn new() -> Self {
        let special = [
            ("/proc", Entry::Proc),
            ("/dev/shm", Entry::SharedMemory),
            ("/dev/pts", Entry::Terminals),
            (PROGRAM, Entry::Program),
        ];
        let mut root = Self(special.map(|(path, entry)| (PathBuf::from(path), entry)).into());
        root.0.extend(DEVICES.map(|device| (device.into(), Entry::Writable(device.into()))));
        root.0.extend(DEVICE_LINKS.map(|(link, target)| (link.into(), Entry::Link(target.into()))));
        SYSTEM.split_whitespace().for_each(|path| root.show(Path::new(path)));
        ETC.split_whitespace().for_each(|name| root.show(&Path::new("/etc").join(name)));
        for entry in fs::read_dir("/etc").into_iter().flatten().flatten() {
            if ETC_PREFIXES.iter().any(|prefix| entry.file_name().to_string_lossy().starts_with(prefix)) {
                root.show(&entry.path());
            }
        }
        root
    }

    /// Adds a file or folder of the host, read-only, if it exists.
    pub(super) fn show(&mut self, path: &Path) {
        if let Some(real) = path.canonicalize().ok().filter(|real| real.parent().is_some()) {
            self.add_links(path);
            self.0.entry(real).or_insert(Entry::ReadOnly);
        }
    }

    /// Keeps a file or folder out, even if a shown folder holds it.
    pub(super) fn hide(&mut self, path: &Path) {
        if let Some(real) = path.canonicalize().ok().filter(|real| real.parent().is_some()) {
            self.0.insert(real, Entry::Hidden);
        }
    }

    /// Adds the container's folder, and the folder that serves as its `/tmp`.
    pub(super) fn add_own_folders(&mut self, folder: &Path, tmp: &Path) -> io::Result<()> {
        let real = folder.canonicalize()?;
        self.add_links(folder);
        self.add_writable(&real, &real);
        self.0.insert("/tmp".into(), Entry::Writable(tmp.to_owned()));
        Ok(())
    }

    /// Puts a file or folder of the host at that path. Neither has links.
    pub(super) fn add_writable(&mut self, path: &Path, folder: &Path) {
        self.0.insert(path.to_owned(), Entry::Writable(folder.to_owned()));
    }

    pub(super) fn add_cgroup(&mut self) {
        self.0.insert(cgroup_view::PATH.into(), Entry::Cgroup);
    }

    pub(super) fn add_text(&mut self, path: &str, text: String) {
        self.0.insert(path.into(), Entry::Text(text));
    }

    /// Adds the symbolic links through which `path` resolves.
    fn add_links(&mut self, path: &Path) {
        for step in path.ancestors() {
            if let (Some(parent), Some(name)) = (step.parent(), step.file_name())
                && let Ok(target) = parent.join(name).read_link()
                && let Ok(parent) = parent.canonicalize()
                && self.0.insert(parent.join(name), Entry::Link(target.clone())).is_none()
            {
                self.add_links(&parent.join(target));
            }
        }
    }

    /// Builds the root, and replaces the host's by it. The process must have a mount namespace of its own.
    pub(super) fn enter(self) -> Result<(), Failure> {
        let host_mounts = stage().map_err(|error| Failure::of("cannot mount an empty root", error))?;
        let mut read_only = vec![PathBuf::from(STAGING)];
        for (path, entry) in &self.0 {
            let added = entry.add(path, &host_mounts, &mut read_only);
            added.map_err(|error| Failure::of(format!("cannot mount {}", path.display()), error))?;
        }
        let switch = || {
            read_only.iter().try_for_each(|mount| make_read_only(mount))?;
            chdir(STAGING)?;
            // This leaves the old root mounted on top of the new one.
            pivot_root(".", ".")?;
            umount2(".", MntFlags::MNT_DETACH)?;
            chdir("/")
        };
        switch().map_err(|error| Failure::of("cannot change the root", error))
    }
}

impl Entry {
    /// Creates the entry at `path` in the new root. Mounts that must stay writable until the root is complete are
    /// pushed to `read_only`.
    fn add(&self, path: &Path, host_mounts: &[PathBuf], read_only: &mut Vec<PathBuf>) -> io::Result<()> {
        let target = &staged(path);
        let is_visible = target.symlink_metadata().is_ok();
        match self {
            Entry::ReadOnly | Entry::Link(_) if is_visible => Ok(()),
            Entry::ReadOnly => {
                bind(path, target)?;
                make_read_only(target)?;
                for inner in host_mounts.iter().filter(|mount| mount.starts_with(path)) {
                    match make_read_only(&staged(inner)) {
                        // Another mount covers this one, or the user can't reach it.
                        Err(Errno::ENOENT | Errno::EINVAL | Errno::EACCES) => {}
                        outcome => outcome?,
                    }
                }
                Ok(())
            }
            Entry::Hidden if !is_visible => Ok(()),
            Entry::Hidden if target.is_dir() => {
                read_only.push(target.clone());
                mount_new("tmpfs", target, "mode=755")
            }
            Entry::Hidden => {
                bind(Path::new("/dev/null"), target)?;
                // A device can't be opened on a `nodev` mount.
                Ok(make_read_only(target)?)
            }
            Entry::Writable(source) => bind(source, target),
            Entry::Link(destination) => create_parent(target).and_then(|()| symlink(destination, target)),
            Entry::Text(text) => create_parent(target).and_then(|()| fs::write(target, text)),
            Entry::SharedMemory => mount_new("tmpfs", target, SHARED_MEMORY),
            Entry::Terminals => {
                fs::create_dir_all(target)?;
                // Few programs need them, so a host that refuses this still confines.
                mount(Some("devpts"), target, Some("devpts"), MsFlags::MS_NOSUID, Some(TERMINALS)).or(Ok(()))
            }
            Entry::Proc => mount_new("proc", target, ""),
            // A host that refuses this still confines.
            Entry::Cgroup => cgroup_view::mount_at(target).or(Ok(())),
            Entry::Program => add_program(target),
        }
    }
}

/// Puts a file over one of the host's, for this thread and the processes that it starts. They still see the host's later mounts.
pub(super) fn cover(path: &str, file: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    mount(Some(file), path, NONE, MsFlags::MS_BIND, NONE)
}

/// Keeps a container with a [covered](cover) hosts file from asking the host's nscd, which answers from the host's file.
pub(super) fn hide_name_cache() -> io::Result<()> {
    let folder = Path::new("/var/run/nscd");
    if folder.is_dir() { mount_new("tmpfs", folder, "mode=555,size=4k") } else { Ok(()) }
}

/// Mounts the empty root, and returns the host's mount points.
fn stage() -> io::Result<Vec<PathBuf>> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    let table = fs::read("/proc/self/mounts")?;
    mount_new("tmpfs", Path::new(STAGING), "mode=755")?;
    let unescape = |path: &str| {
        path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
    };
    Ok(String::from_utf8_lossy(&table).lines().filter_map(|line| line.split(' ').nth(1)).map(unescape).collect())
}

fn staged(path: &Path) -> PathBuf {
    Path::new(STAGING).join(path.trim_prefix("/"))
}

/// The proxy runs from a read-only mount. Otherwise `/proc/1/exe` would let an action change the agent's program.
fn add_program(target: &Path) -> io::Result<()> {
    let file = fs::read_link(OWN_BINARY)?;
    if file.metadata().is_ok_and(|file| file.permissions().mode() & 0o005 == 0o005) {
        bind(&file, target)?;
        return Ok(make_read_only(target)?);
    }
    // An upgrade has replaced the file, or not every user may run it.
    fs::copy(OWN_BINARY, target)?;
    fs::set_permissions(target, Permissions::from_mode(0o555))
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    if source.is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        create_parent(target)?;
        File::create_new(target)?;
    }
    Ok(mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

fn mount_new(kind: &str, target: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    Ok(mount(Some(kind), target, Some(kind), RESTRICTED, Some(options))?)
}

fn make_read_only(target: &Path) -> nix::Result<()> {
    let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | RESTRICTED;
    // A user namespace may not clear a flag that the host has set.
    flags.set(MsFlags::MS_NOEXEC, statvfs(target)?.flags().contains(FsFlags::ST_NOEXEC));
    mount(NONE, target, NONE, flags, NONE)
}
