//! Gossip's counters: traffic in both directions, drops by reason, and the size of the mesh.
//!
//! Written by the transport and the gossip task, read by `status` and `/metrics`; all relaxed atomics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::udp::BUFFER_BYTES;

/// Why a datagram was dropped before chitchat saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// The datagram is shorter than its contents announce.
    Truncated,
    /// The datagram is not Embermesh gossip.
    Foreign,
    /// Embermesh gossip in a format that this version does not know.
    Format,
    /// The datagram belongs to another cluster.
    Cluster,
    /// The message violates the format.
    Malformed,
    /// A count or length over its bound, or a compression bomb.
    Oversize,
    /// The message has contents that no node sends: tombstones, versions near overflow or unusable addresses.
    Implausible,
    /// The message carries the receiver's own state. Only a forgery or a duplicate id causes this.
    AboutSelf,
}

impl DropReason {
    pub const ALL: [Self; 8] = [
        Self::Truncated,
        Self::Foreign,
        Self::Format,
        Self::Cluster,
        Self::Malformed,
        Self::Oversize,
        Self::Implausible,
        Self::AboutSelf,
    ];

    /// For metric labels and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Truncated => "truncated",
            Self::Foreign => "foreign",
            Self::Format => "format",
            Self::Cluster => "cluster",
            Self::Malformed => "malformed",
            Self::Oversize => "oversize",
            Self::Implausible => "implausible",
            Self::AboutSelf => "about_self",
        }
    }
}

/// Shared by the transport, the gossip task, `status` and the metrics.
#[derive(Debug, Default)]
pub struct GossipCounters {
    sent_messages: AtomicU64,
    sent_bytes: AtomicU64,
    sent_acks: AtomicU64,
    send_errors: AtomicU64,
    received_messages: AtomicU64,
    received_bytes: AtomicU64,
    receive_errors: AtomicU64,
    dropped: [AtomicU64; DropReason::ALL.len()],
    refused_nodes: AtomicU64,
    nodes: AtomicU64,
    digest_bytes: AtomicU64,
    digest_alarm: AtomicBool,
    buffer_bytes: AtomicU64,
    overflowed: AtomicU64,
}

/// The messages that may arrive while this process stalls for a second. Each of a round's three exchanges has three
/// messages, and as many peers contact this node.
const HELD_MESSAGES: u64 = 32;
/// The buffer space that the kernel charges per byte of a fragmented message, including headers and unused space.
const KERNEL_FACTOR: u64 = 2;

/// A snapshot of [`GossipCounters`]. The counters are not read atomically as a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipStats {
    pub sent_messages: u64,
    /// Datagram payloads, our header included, UDP and IP headers not.
    pub sent_bytes: u64,
    /// Sends that failed, timed out or did not fit into a datagram.
    pub send_errors: u64,
    /// Everything that arrived, dropped or not.
    pub received_messages: u64,
    pub received_bytes: u64,
    pub receive_errors: u64,
    /// In the order of [`DropReason::ALL`].
    pub dropped: [u64; DropReason::ALL.len()],
    /// How often a node in a peer's digest was ignored because this gossip domain is full.
    pub refused_nodes: u64,
    /// The number of known nodes, including this node and dead nodes that are not yet forgotten.
    pub nodes: u64,
    /// Estimated size of this node's digest, which every message but an Ack carries.
    pub digest_bytes: u64,
    /// The digest is over [`super::DIGEST_ALARM_BYTES`]: split the mesh into cells before it is full.
    pub digest_alarm: bool,
    /// The size of the kernel's receive buffer, or 0 if it is unknown.
    pub buffer_bytes: u64,
    /// Datagrams that the kernel dropped because the receive buffer was full.
    pub overflowed: u64,
}

impl GossipStats {
    pub fn dropped_by(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize]
    }

    pub fn dropped_total(&self) -> u64 {
        self.dropped.iter().sum()
    }

    /// Advice for the operator if the kernel's buffer is too small for a mesh of this size.
    pub fn small_buffer(&self) -> Option<String> {
        let (has, nodes) = (self.buffer_bytes, self.nodes);
        let needs = HELD_MESSAGES * KERNEL_FACTOR * self.digest_bytes;
        (1..needs).contains(&has).then(|| {
            format!(
                "the kernel has {} KiB for gossip that is not read yet, and {nodes} nodes need {}: set the host's \
                 `net.core.rmem_max` to {BUFFER_BYTES} (by `sysctl`) and start this agent again",
                has >> 10,
                needs >> 10
            )
        })
    }
}

impl GossipCounters {
    pub fn snapshot(&self) -> GossipStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        GossipStats {
            sent_messages: load(&self.sent_messages),
            sent_bytes: load(&self.sent_bytes),
            send_errors: load(&self.send_errors),
            received_messages: load(&self.received_messages),
            received_bytes: load(&self.received_bytes),
            receive_errors: load(&self.receive_errors),
            dropped: std::array::from_fn(|index| load(&self.dropped[index])),
            refused_nodes: load(&self.refused_nodes),
            nodes: load(&self.nodes),
            digest_bytes: load(&self.digest_bytes),
            digest_alarm: self.digest_alarm.load(Ordering::Relaxed),
            buffer_bytes: load(&self.buffer_bytes),
            overflowed: load(&self.overflowed),
        }
    }

    pub(super) fn sent(&self, bytes: usize, is_ack: bool) {
        add(&self.sent_messages, 1);
        add(&self.sent_bytes, bytes);
        add(&self.sent_acks, usize::from(is_ack));
    }

    pub(super) fn sent_acks(&self) -> u64 {
        self.sent_acks.load(Ordering::Relaxed)
    }

    pub(super) fn send_failed(&self) {
        add(&self.send_errors, 1);
    }

    pub(super) fn received(&self, bytes: usize) {
        add(&self.received_messages, 1);
        add(&self.received_bytes, bytes);
    }

    pub(super) fn receive_failed(&self) {
        add(&self.receive_errors, 1);
    }

    pub(super) fn dropped(&self, reason: DropReason) {
        add(&self.dropped[reason as usize], 1);
    }

    pub(super) fn refused(&self, nodes: usize) {
        add(&self.refused_nodes, nodes);
    }

    pub(super) fn sized(&self, nodes: usize, digest_bytes: usize, alarm: bool) {
        self.nodes.store(nodes as u64, Ordering::Relaxed);
        self.digest_bytes.store(digest_bytes as u64, Ordering::Relaxed);
        self.digest_alarm.store(alarm, Ordering::Relaxed);
    }

    pub(super) fn buffered(&self, bytes: usize, overflowed: u64) {
        self.buffer_bytes.store(bytes as u64, Ordering::Relaxed);
        self.overflowed.store(overflowed, Ordering::Relaxed);
    }
}

fn add(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_kernels_buffer_is_too_small_for_a_large_mesh_only_unless_the_host_allows_more() {
        let stats = |nodes, buffer_bytes| GossipStats {
            nodes,
            digest_bytes: 75 * nodes,
            buffer_bytes,
            ..GossipStats::default()
        };
        let (usual, granted) = (2 * 212_992, 2 * BUFFER_BYTES as u64);
        assert_eq!(
            [stats(50, usual), stats(600, granted), stats(600, 0)].map(|s| s.small_buffer()),
            [None, None, None]
        );
        let advice = stats(600, usual).small_buffer().unwrap();
        assert!(advice.contains("416 KiB") && advice.contains("600 nodes") && advice.contains("2097152"), "{advice}");
    }
}
