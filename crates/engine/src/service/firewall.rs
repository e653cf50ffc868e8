//! The nftables rules of a service's own network. They go to the kernel over netlink, so neither the host nor an image
//! needs a tool for them. The numbers of the attributes are those of `<linux/netfilter/nf_tables.h>`.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use libc::c_int;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

/// Loopback, link-local and multicast addresses, and the clouds' metadata servers outside those.
const CLOSED: &str = "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 224.0.0.0/4 255.255.255.255/32 100.100.100.200/32 \
                      168.63.129.16/32 fe80::/10 ff00::/8 fd00:ec2::/32 fd20:ce::254/128";
/// Of the table and of its chain.
const NAME: &[u8] = b"embermesh\0";
const LOOPBACK_INTERFACE: u32 = 1;
const DNS_PORT: u16 = 53;
const SYN_ACK: u8 = 0x12;

/// Encoded attributes or expressions.
type Encoded = Vec<u8>;

/// Filters what leaves this process's network. `host` has the host's addresses, and `reach` the exceptions.
pub(super) fn install(host: &[IpAddr], resolvers: &[IpAddr], reach: &[IpNet]) -> io::Result<()> {
    let (accept, tcp, udp) = (verdict(libc::NF_ACCEPT), protocol(libc::IPPROTO_TCP), protocol(libc::IPPROTO_UDP));
    let reject = expression(
        "reject",
        &[number(1, libc::NFT_REJECT_ICMPX_UNREACH), attribute(2, &[libc::NFT_REJECT_ICMPX_ADMIN_PROHIBITED as u8])],
    );
    let to_dns = [load(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2), equals(&DNS_PORT.to_be_bytes())].concat();
    let accepts_connection =
        [load(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask(&[SYN_ACK]), equals(&[SYN_ACK])].concat();

    let netlink =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    let add_rule = |expressions: &[&[u8]]| {
        let rule = [attribute(1, NAME), attribute(2, NAME), nested(4, &[expressions.concat()])];
        create(&netlink, libc::NFT_MSG_NEWRULE, &rule)
    };
    let hook = nested(4, &[number(1, libc::NF_INET_LOCAL_OUT), number(2, 0)]);
    create(&netlink, libc::NFT_MSG_NEWTABLE, &[attribute(1, NAME)])?;
    create(&netlink, libc::NFT_MSG_NEWCHAIN, &[attribute(1, NAME), attribute(3, NAME), hook])?;
    add_rule(&[&meta(libc::NFT_META_OIF, &LOOPBACK_INTERFACE.to_ne_bytes()), &accept])?;
    add_rule(&[&tcp, &accepts_connection, &verdict(libc::NF_DROP)])?;
    // IPv6 finds its router by ICMP, and a resolver often has a closed address.
    add_rule(&[&protocol(libc::IPPROTO_ICMPV6), &accept])?;
    let allow_dns =
        |at: &[u8]| [&tcp, &udp].iter().try_for_each(|protocol| add_rule(&[at, protocol, &to_dns, &accept]));
    resolvers.iter().try_for_each(|ip| allow_dns(&destination((*ip).into())))?;
    reach.iter().try_for_each(|net| add_rule(&[&destination(*net), &accept]))?;
    CLOSED
        .split_whitespace()
        .try_for_each(|net| add_rule(&[&destination(net.parse().map_err(io::Error::other)?), &reject]))?;
    // Docker's settings may name a resolver on the host.
    allow_dns(&[])?;
    host.iter().try_for_each(|ip| add_rule(&[&destination((*ip).into()), &reject]))
}

fn destination(net: IpNet) -> Encoded {
    let (family, offset, network, netmask) = match net {
        IpNet::V4(net) => (libc::NFPROTO_IPV4, 16, net.network().octets().to_vec(), net.netmask().octets().to_vec()),
        IpNet::V6(net) => (libc::NFPROTO_IPV6, 24, net.network().octets().to_vec(), net.netmask().octets().to_vec()),
    };
    let address = load(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, network.len() as c_int);
    [meta(libc::NFT_META_NFPROTO, &[family as u8]), address, mask(&netmask), equals(&network)].concat()
}

fn protocol(number: c_int) -> Encoded {
    meta(libc::NFT_META_L4PROTO, &[number as u8])
}

fn meta(key: c_int, value: &[u8]) -> Encoded {
    [expression("meta", &[number(1, libc::NFT_REG_1), number(2, key)]), equals(value)].concat()
}

fn load(header: c_int, offset: c_int, bytes: c_int) -> Encoded {
    expression("payload", &[number(1, libc::NFT_REG_1), number(2, header), number(3, offset), number(4, bytes)])
}

fn mask(bits: &[u8]) -> Encoded {
    let (and, xor) = (nested(4, &[attribute(1, bits)]), nested(5, &[attribute(1, &vec![0; bits.len()])]));
    expression(
        "bitwise",
        &[number(1, libc::NFT_REG_1), number(2, libc::NFT_REG_1), number(3, bits.len() as c_int), and, xor],
    )
}

fn equals(value: &[u8]) -> Encoded {
    expression("cmp", &[number(1, libc::NFT_REG_1), number(2, libc::NFT_CMP_EQ), nested(3, &[attribute(1, value)])])
}

fn verdict(code: c_int) -> Encoded {
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, code)])])])
}

fn expression(name: &str, attributes: &[Encoded]) -> Encoded {
    nested(1, &[attribute(1, &[name.as_bytes(), b"\0"].concat()), nested(2, attributes)])
}

fn nested(kind: u16, attributes: &[Encoded]) -> Encoded {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(kind: u16, value: c_int) -> Encoded {
    attribute(kind, &value.to_be_bytes())
}

fn attribute(kind: u16, value: &[u8]) -> Encoded {
    let mut encoded = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    encoded.resize(encoded.len().next_multiple_of(4), 0);
    encoded
}

/// Makes one object in a transaction of its own. The kernel has answered when `send` returns.
fn create(netlink: &OwnedFd, kind: c_int, attributes: &[Encoded]) -> io::Result<()> {
    let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND | libc::NLM_F_ACK;
    let change = message(libc::NFNL_SUBSYS_NFTABLES << 8 | kind, flags, &attributes.concat());
    let batch = [message(libc::NFNL_MSG_BATCH_BEGIN, 0, &[]), change, message(libc::NFNL_MSG_BATCH_END, 0, &[])];
    send(netlink.as_raw_fd(), &batch.concat(), MsgFlags::empty())?;
    let mut answer = [0; 20];
    recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    match i32::from_ne_bytes([answer[16], answer[17], answer[18], answer[19]]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}

/// `nlmsghdr`, `nfgenmsg` and the attributes.
fn message(kind: c_int, flags: c_int, attributes: &[u8]) -> Encoded {
    let length = (20 + attributes.len() as u32).to_ne_bytes();
    let [kind, flags] = [kind, flags | libc::NLM_F_REQUEST].map(|field| (field as u16).to_ne_bytes());
    let family = [libc::NFPROTO_INET as u8, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];
    [&length[..], &kind, &flags, &[0; 8], &family, attributes].concat()
}
