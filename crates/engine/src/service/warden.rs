//! `__network`: the process that holds a service's own network, outside its container.
//!
//! The network has its firewall before the program joins it, and takes no connection from outside. The warden hands the
//! agent unconnected sockets of that network, so no byte of a request passes through here.
//!
//! The warden first writes a line of JSON that says whether the network is up. Then it answers questions of one byte,
//! and exits when the agent closes the connection or dies.

use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::prctl;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::{setgid, setuid};
use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use super::pasta::{self, Pasta};
use super::{firewall, listeners, resolvers};

/// The subcommand that runs the warden.
pub const COMMAND: &str = "__network";

pub(super) const IPV4_SOCKET: u8 = b'4';
pub(super) const IPV6_SOCKET: u8 = b'6';
pub(super) const LISTENERS: u8 = b'l';
const MOST_LISTENERS: usize = 1000;
const DOCKERS_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Who connects the network to the outside.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Uplink {
    /// The warden makes the network, and runs this program. Its stdin is the connection to the agent.
    Pasta(PathBuf),
    /// The warden runs in a container. It connects to the agent's socket as this user and group.
    Docker { socket: PathBuf, user: (u32, u32) },
}

#[derive(Debug, Serialize, Deserialize)]
struct Plan {
    uplink: Uplink,
    host: Vec<IpAddr>,
    resolvers: Vec<IpAddr>,
    reach: Vec<IpNet>,
}

/// The arguments with which this program is a warden.
pub(crate) fn arguments(uplink: Uplink, reach: &[IpNet]) -> io::Result<[String; 2]> {
    let host = getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip())).or(address.as_sockaddr_in6().map(|it| it.ip().into()))
    });
    // Each container adds a link-local address, and the firewall closes those anyway.
    let host = host.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())).collect();
    Ok([
        COMMAND.to_owned(),
        serde_json::to_string(&Plan { uplink, host, resolvers: resolvers::all(), reach: reach.to_vec() })?,
    ])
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

fn keep(plan: Plan) -> io::Result<()> {
    // pasta asks for huge pages, and the kernel would form them while its service is paused or asleep.
    prctl::set_thp_disable(true).ok();
    let network = set_up(&plan);
    let mut agent = match plan.uplink {
        Uplink::Pasta(_) => io::stdin().as_fd().try_clone_to_owned()?.into(),
        Uplink::Docker { socket, user: (user, group) } => {
            setgid(group.into())?;
            setuid(user.into())?;
            UnixStream::connect(socket)?
        }
    };
    write_line(&agent, &network.as_ref().map(|_| ()).map_err(ToString::to_string))?;
    let (mut pasta, mut question) = (network?, [0]);
    while agent.read_exact(&mut question).is_ok() && pasta.as_mut().is_none_or(Pasta::is_running) {
        match question {
            [IPV4_SOCKET] => write_socket(&agent, TcpSocket::new_v4().ok())?,
            [IPV6_SOCKET] => write_socket(&agent, TcpSocket::new_v6().ok())?,
            _ => {
                let all = listeners::all().into_iter().map(|(address, _)| address);
                write_line(&agent, &Vec::from_iter(all.filter(|it| it.ip() != DOCKERS_RESOLVER).take(MOST_LISTENERS)))?;
            }
        }
    }
    Ok(())
}

fn set_up(plan: &Plan) -> io::Result<Option<Pasta>> {
    let (mut host, mut reach, mut pasta) = (plan.host.clone(), plan.reach.clone(), None);
    if let Uplink::Pasta(program) = &plan.uplink {
        let reaches_loopback = reach.iter().any(|net| net.contains(&IpAddr::V4(Ipv4Addr::LOCALHOST)));
        reach.extend(reaches_loopback.then(|| IpNet::from(pasta::GATEWAY)));
        pasta = Some(Pasta::enter_new_network(program, reaches_loopback)?);
    }
    // An agent that runs in a container does not see this address of the host.
    host.extend(pasta::default_gateway());
    // A container's list may differ from its host's.
    let resolvers = [plan.resolvers.clone(), resolvers::all()].concat();
    firewall::install(&host, &resolvers, &reach).map_err(|error| {
        io::Error::other(format!("its firewall needs the kernel's nf_tables, which answers: {error}"))
    })?;
    Ok(pasta)
}

fn write_line(mut agent: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    agent.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

fn write_socket(agent: &UnixStream, socket: Option<TcpSocket>) -> io::Result<()> {
    let file = socket.as_ref().map(AsRawFd::as_raw_fd);
    let control = [ControlMessage::ScmRights(file.as_slice())];
    sendmsg::<()>(agent.as_raw_fd(), &[IoSlice::new(&[0])], &control, MsgFlags::empty(), None)?;
    Ok(())
}
