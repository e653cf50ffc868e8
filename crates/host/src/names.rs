//! Looks up hosts and users without loading code of the host.
//!
//! glibc loads the modules that `/etc/nsswitch.conf` names into the process, and a static program dies in them. So this
//! process reads only `/etc/hosts`, `/etc/passwd` and DNS, and asks the host's `getent` for what these lack. Dynamic
//! builds do the same, so that tests take the path of the packages.

use std::env;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use tokio::net::TcpStream;

use crate::child::wait_or_kill;

const GETENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps glibc from loading the host's modules. Call it before the first look-up.
#[allow(unsafe_code, reason = "no crate wraps this function of <nss.h>")]
pub fn use_built_in_services() {
    #[cfg(target_env = "gnu")]
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")] {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are static C strings.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

/// The addresses of `host:port`.
pub async fn resolve(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host_port.parse() {
        return Ok(vec![address]);
    }
    let host_port = host_port.to_owned();
    tokio::task::spawn_blocking(move || resolve_blocking(&host_port)).await?
}

pub fn resolve_blocking(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    let ask_host = || {
        let (host, port) = host_port.rsplit_once(':')?;
        let port = port.parse().ok()?;
        Some(addresses_in(&getent("ahosts", host)?, port)).filter(|addresses| !addresses.is_empty())
    };
    host_port.to_socket_addrs().map(Vec::from_iter).or_else(|error| ask_host().ok_or(error))
}

/// Connects to the first address of `host:port` that accepts. The caller sets the deadline.
pub async fn connect(host_port: &str) -> io::Result<TcpStream> {
    TcpStream::connect(&resolve(host_port).await?[..]).await
}

/// `$HOME`, or else the folder in this user's account.
pub fn home_dir() -> Option<PathBuf> {
    static OF_ACCOUNT: OnceLock<Option<PathBuf>> = OnceLock::new();
    let ask_host = || {
        let account = getent("passwd", &nix::unistd::getuid().to_string())?;
        account.split(':').nth(5).filter(|home| !home.is_empty()).map(PathBuf::from)
    };
    env::home_dir().or_else(|| OF_ACCOUNT.get_or_init(ask_host).clone())
}

/// `None` if the host has no such entry, or no `getent`.
fn getent(database: &str, key: &str) -> Option<String> {
    let mut command = Command::new("getent");
    command.args([database, "--", key]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    wait_or_kill(&mut child, GETENT_TIMEOUT).ok().filter(|status| status.success())?;
    io::read_to_string(child.stdout?).ok()
}

/// Reads the output of `getent ahosts`, which has a line for each address and type of socket.
fn addresses_in(lines: &str, port: u16) -> Vec<SocketAddr> {
    let with_port = |word: &str| match word.parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, port)),
        // An IPv6 address with a scope.
        Err(_) => format!("[{word}]:{port}").parse().ok(),
    };
    let mut addresses = Vec::from_iter(lines.lines().filter_map(|line| with_port(line.split_whitespace().next()?)));
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_that_getent_prints_is_read_once_and_in_order() {
        let printed = "::1  STREAM a.local\n::1  DGRAM\nfe80::1%2 STREAM\n10.0.0.1  STREAM\n10.0.0.1  RAW\n\n";
        let read = Vec::from_iter(addresses_in(printed, 7).iter().map(ToString::to_string));
        assert_eq!(read, ["[::1]:7", "[fe80::1%2]:7", "10.0.0.1:7"]);
    }
}
