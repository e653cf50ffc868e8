//! Which registry entries a secured mesh accepts without their author's signature.
//!
//! Entries from an open mesh have none, and their authors may be gone. So an issuer lists the unsigned entries that each
//! member has brought along. Until all such lists exist, an entry's date decides.

use std::collections::BTreeSet;

use super::{Fact, Identity, Membership};

/// Keeps the trust state within one message.
pub const MOST_INHERITED: usize = 100_000;

impl Membership {
    pub fn accepts_unsigned(&self, author: &str, revision: u64, hash: &str) -> bool {
        let had_joined = self.admitted().any(|(known, signs_from)| known.node == author && revision >= signs_from);
        self.is_open() || self.is_inherited(hash) || !had_joined && self.unlisted().next().is_some()
    }

    /// The nodes that may have brought unsigned entries, and have no list yet.
    pub fn unlisted(&self) -> impl Iterator<Item = &Identity> {
        let listed: BTreeSet<_> = self.lists().map(|(key, _)| key).collect();
        let unlisted = self.admitted().filter(move |(node, signs_from)| *signs_from > 0 && !listed.contains(&node.key));
        unlisted.map(|(node, _)| node)
    }

    /// The list for a node whose registry has these unsigned entries. `None` if there is no room for them.
    pub fn list_for(&self, node: &Identity, unsigned: &[String]) -> Option<Fact> {
        let hashes: BTreeSet<_> = unsigned.iter().filter(|hash| !self.is_inherited(hash)).cloned().collect();
        let total = hashes.len() + self.lists().map(|(_, hashes)| hashes.len()).sum::<usize>();
        (total <= MOST_INHERITED).then(|| Fact::Inherited { key: node.key.clone(), hashes })
    }

    fn is_inherited(&self, hash: &str) -> bool {
        self.lists().any(|(_, hashes)| hashes.contains(hash))
    }

    fn lists(&self) -> impl Iterator<Item = (&String, &BTreeSet<String>)> {
        self.facts().filter_map(|fact| match fact {
            Fact::Inherited { key, hashes } => Some((key, hashes)),
            _ => None,
        })
    }
}
