//! Gossip's counters: traffic in both directions, drops by reason, and the size of the mesh.
//!
//! Written by the transport and the gossip task, read by `status` and `/metrics`.

use parking_lot::Mutex;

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
pub struct GossipCounters(Mutex<GossipStats>);

/// The messages that may arrive while this process stalls for a second. Each of a round's three exchanges has three
/// messages, and as many peers contact this node.
const HELD_MESSAGES: u64 = 32;
/// The buffer space that the kernel charges per byte of a fragmented message, including headers and unused space.
const KERNEL_FACTOR: u64 = 2;

/// A snapshot of [`GossipCounters`].

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipStats {
    pub sent_messages: u64,
    /// Datagram payloads, our header included, UDP and IP headers not.
    pub sent_bytes: u64,
    pub sent_acks: u64,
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
        *self.0.lock()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut GossipStats)) {
        change(&mut self.0.lock());
    }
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
