//! The expressions of nftables' rules. The numbers of the attributes are those of `<linux/netfilter/nf_tables.h>`.

use std::io;
use std::net::SocketAddr;

use ipnet::IpNet;
use libc::{NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, NFT_REG_1, NFT_REG_2, c_int};

use super::netlink::{Encoded, Netlink, attribute, family, message, nested, octets};

pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;
const NFT_SOCKET_TRANSPARENT: c_int = 0;
const TABLE: &[u8] = b"embermesh\0";
/// A transaction has to fit into the socket's buffer.
const CHANGES_AT_ONCE: usize = 128;

/// Makes a chain of these rules at that hook. After the routing, it is one that may change addresses.
pub(super) fn install(netlink: &Netlink, hook: c_int, rules: Vec<Encoded>) -> io::Result<()> {
    let header = [libc::NFPROTO_INET as u8, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];
    let create = |kind, attributes: &[Encoded]| {
        message(libc::NFNL_SUBSYS_NFTABLES << 8 | kind, libc::NLM_F_CREATE | libc::NLM_F_APPEND, &header, attributes)
    };
    let (table, chain) = (attribute(1, TABLE), format!("hook{hook}\0").into_bytes());
    let kind = attribute(7, if hook == libc::NF_INET_POST_ROUTING { b"nat\0" } else { b"filter\0" });
    let hook = nested(4, &[number(1, hook), number(2, 0)]);
    let mut changes = vec![
        create(libc::NFT_MSG_NEWTABLE, std::slice::from_ref(&table)),
        create(libc::NFT_MSG_NEWCHAIN, &[table.clone(), attribute(3, &chain), hook, kind]),
    ];
    for rule in rules {
        changes.push(create(libc::NFT_MSG_NEWRULE, &[table.clone(), attribute(2, &chain), nested(4, &[rule])]));
    }
    let [begin, end] =
        [libc::NFNL_MSG_BATCH_BEGIN, libc::NFNL_MSG_BATCH_END].map(|kind| message(kind, 0, &header, &[]));
    changes
        .chunks(CHANGES_AT_ONCE)
        .try_for_each(|some| netlink.ask(&[&begin[..], &some.concat(), &end].concat()).map(drop))
}

pub(super) fn destination(net: IpNet) -> Encoded {
    address_at(if net.addr().is_ipv4() { 16 } else { 24 }, net)
}

pub(super) fn source(net: IpNet) -> Encoded {
    address_at(if net.addr().is_ipv4() { 12 } else { 8 }, net)
}

fn address_at(offset: c_int, net: IpNet) -> Encoded {
    let network = octets(net.network());
    let address = load(NFT_PAYLOAD_NETWORK_HEADER, offset, network.len() as c_int);
    [meta(libc::NFT_META_NFPROTO, &[family(net.addr())]), address, mask(&octets(net.netmask())), equals(&network)]
        .concat()
}

pub(super) fn protocol(number: c_int) -> Encoded {
    meta(libc::NFT_META_L4PROTO, &[number as u8])
}

pub(super) fn source_port(port: u16) -> Encoded {
    [load(NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2), equals(&port.to_be_bytes())].concat()
}

pub(super) fn destination_port(port: u16) -> Encoded {
    [load(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2), equals(&port.to_be_bytes())].concat()
}

/// Matches TCP that has just the flags `set` of those in `among`.
pub(super) fn tcp_flags(set: u8, among: u8) -> Encoded {
    [protocol(libc::IPPROTO_TCP), load(NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1), mask(&[among]), equals(&[set])].concat()
}

pub(super) fn meta(key: c_int, value: &[u8]) -> Encoded {
    [expression("meta", &[number(1, NFT_REG_1), number(2, key)]), equals(value)].concat()
}

/// Matches a packet for which this network has a socket that is not transparent.
pub(super) fn has_ordinary_socket() -> Encoded {
    [expression("socket", &[number(1, NFT_SOCKET_TRANSPARENT), number(2, NFT_REG_1)]), equals(&[0])].concat()
}

pub(super) fn accept() -> Encoded {
    verdict(libc::NF_ACCEPT)
}

pub(super) fn discard() -> Encoded {
    verdict(libc::NF_DROP)
}

pub(super) fn reject() -> Encoded {
    let code = attribute(2, &[libc::NFT_REJECT_ICMPX_ADMIN_PROHIBITED as u8]);
    expression("reject", &[number(1, libc::NFT_REJECT_ICMPX_UNREACH), code])
}

/// Gives the packet the address of the interface by which it leaves.
pub(super) fn masquerade() -> Encoded {
    expression("masq", &[])
}

/// Copies the packet at once to the socket that has subscribed to group 0.
pub(super) fn log() -> Encoded {
    expression("log", &[attribute(1, &0_u16.to_be_bytes()), attribute(4, &1_u16.to_be_bytes())])
}

/// Gives TCP or UDP of that address's family to the transparent socket there, without changing the packet.
pub(super) fn divert(to: SocketAddr) -> Encoded {
    let set =
        |register, value: &[u8]| expression("immediate", &[number(1, register), nested(2, &[attribute(1, value)])]);
    let tproxy = expression("tproxy", &[number(1, family(to.ip()).into()), number(2, NFT_REG_1), number(3, NFT_REG_2)]);
    [set(NFT_REG_1, &octets(to.ip())), set(NFT_REG_2, &to.port().to_be_bytes()), tproxy].concat()
}

fn load(header: c_int, offset: c_int, bytes: c_int) -> Encoded {
    expression("payload", &[number(1, NFT_REG_1), number(2, header), number(3, offset), number(4, bytes)])
}

fn mask(bits: &[u8]) -> Encoded {
    let (and, xor) = (nested(4, &[attribute(1, bits)]), nested(5, &[attribute(1, &vec![0; bits.len()])]));
    expression("bitwise", &[number(1, NFT_REG_1), number(2, NFT_REG_1), number(3, bits.len() as c_int), and, xor])
}

fn equals(value: &[u8]) -> Encoded {
    expression("cmp", &[number(1, NFT_REG_1), number(2, libc::NFT_CMP_EQ), nested(3, &[attribute(1, value)])])
}

fn verdict(code: c_int) -> Encoded {
    expression("immediate", &[number(1, libc::NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, code)])])])
}

fn expression(name: &str, attributes: &[Encoded]) -> Encoded {
    nested(1, &[attribute(1, &[name.as_bytes(), b"\0"].concat()), nested(2, attributes)])
}

fn number(kind: u16, value: c_int) -> Encoded {
    attribute(kind, &value.to_be_bytes())
}
