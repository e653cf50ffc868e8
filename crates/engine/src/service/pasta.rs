//! Runs pasta, which connects a network namespace to the outside through ordinary sockets of the host.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{self, Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{getgid, getuid};

use super::listeners::parse_ip;
use crate::process::supervisor::enter_user_namespace;

/// It stands for the host's loopback, where that is allowed. Link-local addresses hide no machine of the host's networks.
pub(super) const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 77, 1));
const OPTIONS: &str = "--foreground --quiet --stderr --ipv4-only --config-net --no-netns-quit --address 169.254.77.2 \
                       --netmask 30 --tcp-ports none --udp-ports none --tcp-ns none --udp-ns none";
const START: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(2);

/// Killed when it is dropped.
pub(super) struct Pasta(Child);

impl Pasta {
    /// Moves this process, which must have one thread, into new user and network namespaces.
    pub(super) fn enter_new_network(program: &Path, reaches_loopback: bool) -> io::Result<Self> {
        let (user, group, own) = (getuid().as_raw(), getgid().as_raw(), process::id());
        let mut command = Command::new("/bin/sh");
        // pasta has to begin in the host's network, but after the new one exists.
        command.args(["-c", r#"read _ && exec "$0" "$@""#]).arg(program).args(OPTIONS.split_whitespace());
        command.args(["--gateway", &GATEWAY.to_string(), "--runas", &format!("{user}:{group}")]);
        command.args(["--userns", &format!("/proc/{own}/ns/user"), "--netns", &format!("/proc/{own}/ns/net")]);
        command.args((!reaches_loopback).then_some("--no-map-gw"));
        let ((stdin, mut go), (mut said, stderr)) = (io::pipe()?, io::pipe()?);
        let mut pasta = Self(command.stdin(stdin).stdout(Stdio::null()).stderr(stderr).spawn()?);
        drop(command);
        enter_user_namespace((user, group))
            .and_then(|()| Ok(unshare(CloneFlags::CLONE_NEWNET)?))
            .map_err(|error| io::Error::other(format!("the host refuses user or network namespaces: {error}")))?;
        fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0").ok();
        go.write_all(b"\n")?;
        let deadline = Instant::now() + START;
        while default_gateway().is_none() {
            if !pasta.is_running() || Instant::now() > deadline {
                drop(pasta);
                let said = io::read_to_string(said)?;
                return Err(io::Error::other(format!("pasta did not start: {}", said.trim().replace('\n', " | "))));
            }
            thread::sleep(POLL);
        }
        thread::Builder::new().spawn(move || io::copy(&mut said, &mut io::sink()))?;
        Ok(pasta)
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Pasta {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

pub(super) fn default_gateway() -> Option<IpAddr> {
    fs::read_to_string("/proc/self/net/route").ok()?.lines().find_map(|route| {
        let [_, "00000000", gateway, ..] = Vec::from_iter(route.split_ascii_whitespace())[..] else { return None };
        parse_ip(gateway)
    })
}
