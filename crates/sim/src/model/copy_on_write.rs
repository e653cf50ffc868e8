//! Copy-on-write parts of a state. Most moves touch one node, so a state shares most parts with its predecessor. A part
//! is rehashed only when it changes or time advances.

use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use embermesh_core::Time;

/// All ages beyond this hash alike: no configured duration is as long.
const LONG_AGO: i128 = 16_000;

#[derive(Debug, Clone)]
pub(super) struct CopyOnWrite<T> {
    shared: Arc<T>,
    /// The cached hash, and the time that it is relative to.
    fingerprint: Option<(u64, Time)>,
}

impl<T: Hash> CopyOnWrite<T> {
    pub(super) fn new(part: T) -> Self {
        Self { shared: Arc::new(part), fingerprint: None }
    }

    pub(super) fn share(&self) -> Arc<T> {
        self.shared.clone()
    }

    /// Hashes the part relative to `now`, unless that hash is cached.
    pub(super) fn settle(&mut self, now: Time) {
        if self.fingerprint.is_none_or(|(_, then)| then != now) {
            let mut hasher = Relative { sum: 0, now };
            self.shared.hash(&mut hasher);
            self.fingerprint = Some((hasher.sum, now));
        }
    }

    /// The cached hash, or 0 if there is none.
    pub(super) fn fingerprint(&self) -> u64 {
        self.fingerprint.map_or(0, |(sum, _)| sum)
    }
}

impl<T> Deref for CopyOnWrite<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.shared
    }
}

/// Copies on write.
impl<T: Clone> DerefMut for CopyOnWrite<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.fingerprint = None;
        Arc::make_mut(&mut self.shared)
    }
}

/// Hashes times relative to now; see `Hash` of [`Time`]. Multiplies to 128 bits and folds, as foldhash does.
struct Relative {
    sum: u64,
    now: Time,
}

impl Relative {
    const SEED: u64 = 0x243f_6a88_85a3_08d3;
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
}

impl Hasher for Relative {
    fn finish(&self) -> u64 {
        self.sum
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, n: u64) {
        let product = u128::from(self.sum.rotate_left(23) ^ n ^ Self::SEED) * u128::from(Self::FACTOR);
        self.sum = (product as u64) ^ (product >> 64) as u64;
    }

    fn write_i128(&mut self, moment: i128) {
        let away = moment - i128::from(self.now.0);
        self.write_u64(away.clamp(-LONG_AGO, i128::from(i64::MAX)) as u64);
    }

    fn write_u8(&mut self, n: u8) {
        self.write_u64(n.into());
    }

    fn write_u32(&mut self, n: u32) {
        self.write_u64(n.into());
    }

    fn write_usize(&mut self, n: usize) {
        self.write_u64(n as u64);
    }
}
