//! Bounds the sequences under way at a node: as many as one action's queue holds, with a quarter of the bytes that all
//! queues share. Their components take as much again.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::ids::ActionId;
use crate::share::{Bound, Holdings};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sequences {
    /// The places that each sequence takes, by its number.
    places: BTreeMap<u64, (ActionId, u64)>,
    /// The sum of `places`.
    taken: u64,
    holdings: Holdings,
    last_number: u64,
}

impl Sequences {
    /// Returns the sequence's number, or `None` if too few places are free. No body needs more than all places.
    pub(crate) fn admit(&mut self, action: &ActionId, body_bytes: u64, cfg: &Config) -> Option<u64> {
        let most = cfg.queue_per_action.max(1) as u64;
        let bytes_per_place = (cfg.queue_bytes / 4 / most).max(1);
        let places = body_bytes.div_ceil(bytes_per_place).clamp(1, most);
        if !Bound::beyond(most).admits(self.taken + places, || self.holdings.of(action.namespace())) {
            return None;
        }
        self.taken += places;
        self.holdings.add(action.namespace(), places);
        self.last_number += 1;
        self.places.insert(self.last_number, (action.clone(), places));
        Some(self.last_number)
    }

    pub(crate) fn end(&mut self, number: u64) {
        if let Some((action, places)) = self.places.remove(&number) {
            self.taken -= places;
            self.holdings.remove(action.namespace(), places);
        }
    }
}
