//! The network of a service's command: one of its own where the host has pasta, else a free port of the host.

use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::{Arc, Once};
use std::{env, fs, io};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::geteuid;
use tokio::process::{Child, Command};

use super::cgroups::Cgroup;
use super::launch::Binary;
use super::supervisor::spawn_retrying;
use crate::cgroup::MemoryController;
use crate::service::door::Door;
use crate::service::server::Place;
use crate::service::warden::{self, Uplink};
use crate::service::{ServiceSpec, USUAL_PORT, resolvers};

pub(super) struct Network {
    pub(super) place: Place,
    /// It is not reaped before this is dropped, so its pid names no other process.
    warden: Option<Child>,
    /// Of the warden and pasta, if the container has a cgroup too.
    pub(super) memory: Option<MemoryController>,
}

impl Network {
    /// Blocks; must be called inside the runtime.
    pub(super) fn new(binary: &Binary, service: &ServiceSpec, container: Option<&Cgroup>) -> Result<Self, String> {
        let why = match Self::own(binary, service, container) {
            Ok(network) => return Ok(network),
            Err(why) => why,
        };
        if !service.may_use_host_network {
            return Err(format!(
                "a private service needs a network of its own, and this host gives none ({why}). On a port of the host \
                 it can be reached without a key: allow that with the setting services.host_network, or deploy it with --public"
            ));
        }
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(%why, "services listen on ports of this host: its programs reach them directly, and so do other hosts unless they bind 127.0.0.1");
        });
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
        let port = free.map_err(|error| format!("the host has no free port: {error}"))?.port();
        Ok(Self { place: Place { port, door: None }, warden: None, memory: None })
    }

    /// The warden's pid.
    pub(super) fn warden(&self) -> Option<i32> {
        self.warden.as_ref()?.id().map(u32::cast_signed)
    }

    fn own(binary: &Binary, service: &ServiceSpec, container: Option<&Cgroup>) -> io::Result<Self> {
        let path = env::var_os("PATH").unwrap_or_default();
        let pasta = env::split_paths(&path)
            .map(|folder| folder.join("pasta"))
            .find(|file| file.is_absolute() && file.is_file());
        let pasta = pasta.ok_or_else(|| io::Error::other("`pasta` is not on PATH: install the package `passt`"))?;
        fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/net/tun")
            .map_err(|error| io::Error::other(format!("pasta needs /dev/net/tun: {error}")))?;
        resolvers::replacement()?;
        let (ours, theirs) = UnixStream::pair()?;
        let cgroup = container.and_then(|container| {
            let made = container.create_for_network();
            made.inspect_err(|error| tracing::warn!(%error, "a service's network runs without a cgroup")).ok()
        });
        let mut command = Command::from(binary.program(cgroup.as_ref()));
        command
            .args(warden::arguments(Uplink::Pasta(pasta), &service.reach)?)
            .env_clear()
            .current_dir("/")
            .process_group(0);
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        let warden = Some(spawn_retrying(|| command.spawn())?);
        drop(command);
        let door = Some(Arc::new(Door::open(ours)?));
        let place = Place { port: service.settings.port.unwrap_or(USUAL_PORT), door };
        Ok(Self { place, warden, memory: cgroup.map(|cgroup| cgroup.memory) })
    }
}

/// Moves a supervisor into the network of the warden with this pid.
pub(super) fn join(warden: u64) -> io::Result<()> {
    let [user, network] = ["user", "net"].map(|kind| fs::File::open(format!("/proc/{warden}/ns/{kind}")));
    if !geteuid().is_root() {
        setns(user?, CloneFlags::CLONE_NEWUSER)?;
    }
    setns(network?, CloneFlags::CLONE_NEWNET)?;
    if let Some(file) = resolvers::replacement()? {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        mount(Some(file), resolvers::FILE, none, MsFlags::MS_BIND, none)?;
    }
    Ok(())
}
