//! The warden of a container's own network hands the agent unconnected sockets of that network, so no byte of a request
//! passes through it. With Docker it is `__network` in a second container, and otherwise a thread of the supervisor.
//!
//! The warden first writes a line of JSON that says whether the network is up. Then it answers questions of one byte,
//! until the agent closes the connection or dies. With Docker it then dials the next agent, since its exit ends the network.
//! For that reason a SIGTERM, too, ends it only once no agent is connected.

use std::io::{self, IoSlice, Read, Write};

use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::{setgid, setuid};
use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use super::firewall::Firewall;
use super::internal::Outlet;
use super::{listeners, relay, siblings, visitor};

/// The subcommand that runs the warden.
pub const COMMAND: &str = "__network";

pub(super) const IPV4_SOCKET: u8 = b'4';
pub(super) const IPV6_SOCKET: u8 = b'6';
pub(super) const LISTENERS: u8 = b'l';
pub(super) const OUTLET: u8 = b'o';
pub(super) const HOSTS: u8 = b'h';
const MOST_LISTENERS: usize = 1000;
const DIAL_EVERY: Duration = Duration::from_millis(100);

/// The argument of `__network`, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The warden connects to this socket of the agent, as that user and group.
    pub(crate) socket: PathBuf,
    pub(crate) user: (u32, u32),
    pub(crate) firewall: Firewall,
    /// How long it waits for the next agent.
    pub(crate) patience: Duration,
}

/// `args` are those after `__network`. To be called before the process has any other thread.
pub fn run(mut args: impl Iterator<Item = String>) -> ExitCode {
    match serde_json::from_str(&args.next().unwrap_or_default()).map_err(Into::into).and_then(keep) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("embermesh {COMMAND}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn keep(Plan { socket, user: (user, group), firewall, patience }: Plan) -> io::Result<()> {
    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block()?;
    let terminations = SignalFd::with_flags(&sigterm, SfdFlags::SFD_NONBLOCK)?;
    let network = firewall.install().and_then(|()| visitor::add_routes());
    // The network works without it, on a kernel that lacks the modules.
    let outlet = Outlet::beside_firewall().ok();
    setgid(group.into())?;
    setuid(user.into())?;
    let is_up = network.is_ok();
    let mut served = serve(UnixStream::connect(&socket)?, network, outlet.as_ref());
    while is_up && let Some(agent) = next_agent(&socket, patience, &terminations) {
        served = serve(agent, Ok(()), outlet.as_ref());
    }
    served
}

/// `None` if none has come, the container's folder has been removed, or the warden has had a SIGTERM.
fn next_agent(socket: &Path, patience: Duration, terminations: &SignalFd) -> Option<UnixStream> {
    let began = Instant::now();
    while began.elapsed() < patience && socket.parent()?.metadata().ok()?.nlink() > 0 {
        if let Ok(Some(_)) = terminations.read_signal() {
            return None;
        }
        thread::sleep(DIAL_EVERY);
        if let Ok(agent) = UnixStream::connect(socket) {
            return Some(agent);
        }
    }
    None
}

/// Answers for this process's network. `set_up` is the outcome of making it.
pub(crate) fn serve(mut agent: UnixStream, set_up: io::Result<()>, outlet: Option<&Outlet>) -> io::Result<()> {
    write_line(&agent, &set_up.as_ref().map_err(ToString::to_string))?;
    set_up?;
    let mut question = [0];
    while agent.read_exact(&mut question).is_ok() {
        match question {
            [IPV4_SOCKET] => write_file(&agent, TcpSocket::new_v4().ok().as_ref())?,
            [IPV6_SOCKET] => write_file(&agent, TcpSocket::new_v6().ok().as_ref())?,
            [OUTLET] => write_file(&agent, outlet.map(|outlet| &outlet.listener))?,
            [HOSTS] => write_file(&agent, outlet.map(|outlet| &outlet.hosts))?,
            _ => {
                let all = listeners::in_network_of("self").into_iter().map(|(address, _)| address);
                let of_program = all.filter(|it| {
                    it.ip() != listeners::DOCKERS_RESOLVER && it.ip() != siblings::IP && it.port() != relay::PORT
                });
                write_line(&agent, &Vec::from_iter(of_program.take(MOST_LISTENERS)))?;
            }
        }
    }
    Ok(())
}

fn write_line(mut agent: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    agent.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

fn write_file(agent: &UnixStream, file: Option<&impl AsRawFd>) -> io::Result<()> {
    let file = file.map(AsRawFd::as_raw_fd);
    let control = [ControlMessage::ScmRights(file.as_slice())];
    sendmsg::<()>(agent.as_raw_fd(), &[IoSlice::new(&[0])], &control, MsgFlags::empty(), None)?;
    Ok(())
}
