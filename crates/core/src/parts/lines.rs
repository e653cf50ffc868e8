//! Reserves of peers that are held here until a slot comes free or their wait is over.

use std::collections::BTreeMap;

use crate::ids::{NodeId, RequestId};
use crate::message::Reserve;
use crate::parts::PerAction;
use crate::parts::waiters::Waiters;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Lines {
    /// Each with its place in its action's line.
    waiting: BTreeMap<RequestId, (u64, Reserve)>,
}

/// The Reserves that wait for one action.
pub(crate) type Line = Waiters<u64, RequestId>;

impl Lines {
    pub(crate) fn get(&self, request: &RequestId) -> Option<&Reserve> {
        self.waiting.get(request).map(|(_, reserve)| reserve)
    }

    pub(crate) fn has_any_of(&self, peer: &NodeId) -> bool {
        self.waiting.keys().any(|request| request.holder == *peer)
    }

    pub(crate) fn join(&mut self, reserve: Reserve, place: u64, actions: &mut impl PerAction<Line>) {
        if let Some(line) = actions.of(&reserve.action) {
            line.insert(reserve.container.as_ref(), place, reserve.request.clone());
            self.waiting.insert(reserve.request.clone(), (place, reserve));
        }
    }

    pub(crate) fn leave(&mut self, request: &RequestId, actions: &mut impl PerAction<Line>) -> Option<Reserve> {
        let (place, reserve) = self.waiting.remove(request)?;
        if let Some(line) = actions.of(&reserve.action) {
            line.remove(reserve.container.as_ref(), place);
        }
        Some(reserve)
    }

    pub(crate) fn check<'a>(&self, actions: impl Iterator<Item = &'a Line>) -> Result<(), String> {
        let places: usize = actions.map(Line::count_all).sum();
        if places != self.waiting.len() {
            return Err(format!("{} Reserves wait in {places} places", self.waiting.len()));
        }
        Ok(())
    }
}
