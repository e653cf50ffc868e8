//! The listening TCP sockets of a process's network, read from /proc. All calls block.

use std::collections::HashSet;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(super) const DOCKERS_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const LISTENING: &str = "0A";

/// Each with its inode. `process` is a pid, or `self`.
pub(super) fn in_network_of(process: impl Display) -> Vec<(SocketAddr, u64)> {
    let tables =
        ["tcp", "tcp6"].into_iter().filter_map(|table| File::open(format!("/proc/{process}/net/{table}")).ok());
    // The kernel lists the listeners first.
    tables.flat_map(|table| BufReader::new(table).lines().skip(1).map_while(|line| parse(&line.ok()?))).collect()
}

/// Those that the processes hold. Fails if any other could get the connections to their `port`.
pub(crate) fn of(processes: impl Fn() -> Vec<i32>, port: u16) -> io::Result<Vec<SocketAddr>> {
    let all = in_network_of("self");
    let files = processes().into_iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok()).flatten();
    let inode = |file: io::Result<fs::DirEntry>| {
        file.ok()?.path().read_link().ok()?.to_str()?.strip_circumfix("socket:[", ']')?.parse().ok()
    };
    let held: HashSet<u64> = files.filter_map(inode).collect();
    let (own, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, inode)| held.contains(inode));
    let is_rival = |other: &SocketAddr| {
        other.port() == port
            && (other.ip().is_unspecified()
                || other.ip() == Ipv4Addr::LOCALHOST
                || other.ip() == Ipv6Addr::LOCALHOST
                || own.iter().any(|(own, _)| own == other))
    };
    match others.iter().find(|(address, _)| is_rival(address)) {
        Some((address, _)) => Err(io::Error::other(format!("another program of the host listens on {address}"))),
        None => Ok(own.into_iter().map(|(address, _)| address).collect()),
    }
}

fn parse(line: &str) -> Option<(SocketAddr, u64)> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    let (ip, port) = local.split_once(':')?;
    Some((SocketAddr::new(parse_ip(ip)?, u16::from_str_radix(port, 16).ok()?), inode.parse().ok()?))
}

/// The kernel prints an address as words of 32 bits in the processor's byte order.
pub(super) fn parse_ip(hex: &str) -> Option<IpAddr> {
    let word = |at| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    match (0..hex.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?[..] {
        [word] => Some(word.into()),
        ref words => Some(IpAddr::from(<[u8; 16]>::try_from(words.as_flattened()).ok()?).to_canonical()),
    }
}
