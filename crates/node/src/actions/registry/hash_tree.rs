//! Lets two nodes find the entities on which they differ, without listing the others.
//!
//! An entity's name decides its *bucket*, and 64 buckets make a *group*. The digest of a bucket, a group or the whole
//! registry is the XOR of its entities' fingerprints, so a change updates three numbers. The sizes and both hashes are part of
//! the protocol.

use std::collections::BTreeMap;

use super::entity::Entity;

/// The number of groups, and of buckets in each.
pub(crate) const FAN_OUT: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct HashTree {
    root: u64,
    groups: BTreeMap<u32, u64>,
    buckets: BTreeMap<u32, Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    digest: u64,
    entities: Vec<Entity>,
}

impl HashTree {
    pub(super) fn insert(&mut self, entity: &Entity) {
        self.toggle(entity).entities.push(entity.clone());
    }

    pub(super) fn remove(&mut self, entity: &Entity) {
        self.toggle(entity).entities.retain(|known| known.name != entity.name || known.namespace != entity.namespace);
    }

    pub(super) fn root(&self) -> u64 {
        self.root
    }

    /// The digests of the parts that [`parts_of`] names.
    pub(super) fn digests(&self, groups: &[u32]) -> Vec<u64> {
        let digest = |part| match groups {
            [] => self.groups.get(&part).copied(),
            _ => self.buckets.get(&part).map(|bucket| bucket.digest),
        };
        parts_of(groups).map(|part| digest(part).unwrap_or(0)).collect()
    }

    /// No buckets stand for all.
    pub(super) fn entities(&self, buckets: &[u32]) -> Vec<Entity> {
        let all = buckets.is_empty().then(|| self.buckets.values()).into_iter().flatten();
        let chosen = all.chain(buckets.iter().filter_map(|bucket| self.buckets.get(bucket)));
        chosen.flat_map(|bucket| &bucket.entities).cloned().collect()
    }

    fn toggle(&mut self, entity: &Entity) -> &mut Bucket {
        let (namespace, name, revision) = (&entity.namespace, &entity.name, &entity.revision);
        let number = (hash(&[namespace, name], 0) % u64::from(FAN_OUT * FAN_OUT)) as u32;
        let fingerprint = hash(&[namespace, name, &revision.node_id], revision.counter);
        let bucket = self.buckets.entry(number).or_default();
        for digest in [&mut self.root, self.groups.entry(number / FAN_OUT).or_default(), &mut bucket.digest] {
            *digest ^= fingerprint;
        }
        bucket
    }
}

/// The numbers of these groups' buckets or, without groups, those of all groups.
pub(crate) fn parts_of(groups: &[u32]) -> impl Iterator<Item = u32> {
    let groups = if groups.is_empty() { &[0] } else { groups };
    groups.iter().flat_map(|group| group * FAN_OUT..(group + 1) * FAN_OUT)
}

fn hash(texts: &[&str], number: u64) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for text in texts {
        hasher.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    }
    let mut first = [0; 8];
    hasher.update(&number.to_le_bytes()).finalize_xof().fill(&mut first);
    u64::from_le_bytes(first)
}
