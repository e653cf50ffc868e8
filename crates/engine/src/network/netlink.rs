//! Messages to and from the kernel, as in `netlink(7)`. A socket belongs to the network of the thread that opened it.

use std::io::{self, Read, Write};
use std::iter::from_fn;
use std::net::IpAddr;

use libc::c_int;
use socket2::{Socket, Type};

const HEADER_BYTES: usize = 16;
/// The kernel sends a list in parts of at most this size.
const PART_BYTES: usize = 32 << 10;

/// Encoded messages, attributes or expressions.
pub(super) type Encoded = Vec<u8>;

/// It never blocks: the kernel has answered when a write returns.
pub(super) struct Netlink(pub(super) Socket);

impl Netlink {
    pub(super) fn open(protocol: c_int) -> io::Result<Self> {
        Socket::new(libc::AF_NETLINK.into(), Type::RAW.nonblocking(), Some(protocol.into())).map(Self)
    }

    /// Returns the bodies of the answers, or the first error. A change that succeeds has no answer.
    pub(super) fn ask(&self, request: &[u8]) -> io::Result<Vec<Encoded>> {
        (&self.0).write_all(request)?;
        let mut answers = Vec::new();
        let mut part = vec![0; PART_BYTES];
        loop {
            let length = match (&self.0).read(&mut part) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(answers),
                read => read?,
            };
            for (kind, body) in messages(&part[..length]) {
                match (kind, word(body).map(u32::cast_signed)) {
                    (libc::NLMSG_ERROR | libc::NLMSG_DONE, Some(code @ ..0)) => {
                        return Err(io::Error::from_raw_os_error(-code));
                    }
                    (libc::NLMSG_ERROR | libc::NLMSG_DONE, _) => {}
                    _ => answers.push(body.to_vec()),
                }
            }
        }
    }
}

pub(super) fn message(kind: c_int, flags: c_int, header: &[u8], attributes: &[Encoded]) -> Encoded {
    let body = [header, &attributes.concat()].concat();
    let length = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes();
    let [kind, flags] = [kind, flags | libc::NLM_F_REQUEST].map(|field| (field as u16).to_ne_bytes());
    [&length[..], &kind, &flags, &[0; 8], &body].concat()
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Encoded {
    let mut encoded = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    encoded.resize(encoded.len().next_multiple_of(4), 0);
    encoded
}

pub(super) fn nested(kind: u16, attributes: &[Encoded]) -> Encoded {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

/// The kind and the body of each message.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (c_int, &[u8])> {
    from_fn(move || {
        let length = word(bytes)? as usize;
        let body = bytes.get(HEADER_BYTES..length)?;
        let kind = u16::from_ne_bytes([bytes[4], bytes[5]]);
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind.into(), body))
    })
}

pub(super) fn value_of(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(*attributes.first_chunk()?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([attributes[2], attributes[3]]) & libc::NLA_TYPE_MASK as u16 == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// The number with which the bytes begin.
pub(super) fn word(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

pub(super) fn family(ip: IpAddr) -> u8 {
    (if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

pub(super) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}
