//! Reserves of peers that are held here until a slot comes free or their wait is over.

use std::collections::BTreeMap;
use std::ops::Deref;

use crate::ids::{NodeId, RequestId};
use crate::message::Reserve;
use crate::parts::PerAction;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Lines {
    /// Each with its place in its action's line.
    waiting: BTreeMap<RequestId, (u64, Reserve)>,
}

/// The Reserves that wait for one action, in order of arrival.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Line(BTreeMap<u64, RequestId>);

impl Lines {
    pub(crate) fn get(&self, request: &RequestId) -> Option<&Reserve> {
        self.waiting.get(request).map(|(_, reserve)| reserve)
    }

    pub(crate) fn has_any_of(&self, peer: &NodeId) -> bool {
        self.waiting.keys().any(|request| request.holder == *peer)
    }

    pub(crate) fn join(&mut self, reserve: Reserve, place: u64, actions: &mut impl PerAction<Line>) {
        if let Some(line) = actions.of(&reserve.action) {
            line.0.insert(place, reserve.request.clone());
            self.waiting.insert(reserve.request.clone(), (place, reserve));
        }
    }

    pub(crate) fn leave(&mut self, request: &RequestId, actions: &mut impl PerAction<Line>) -> Option<Reserve> {
        let (place, reserve) = self.waiting.remove(request)?;
        if let Some(line) = actions.of(&reserve.action) {
            line.0.remove(&place);
        }
        Some(reserve)
    }

    pub(crate) fn check<'a>(&self, actions: impl Iterator<Item = &'a Line>) -> Result<(), String> {
        let places: usize = actions.map(|line| line.len()).sum();
        if places != self.waiting.len() {
            return Err(format!("{} Reserves wait in {places} places", self.waiting.len()));
        }
        Ok(())
    }
}

impl Deref for Line {
    type Target = BTreeMap<u64, RequestId>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
