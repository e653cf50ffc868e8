//! Which actions may claim a container ahead of their calls.
//!
//! Each new claim has all others planned again, and a user decides how many actions are kept warm. So a namespace has a
//! few places for such claims, and its other actions wait for one in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::ids::ActionId;
use crate::time::Time;

/// Places of one namespace. A claim gives its place up when its start begins, so this does not limit parallel starts.
pub(crate) const MOST_WARMING: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Warming {
    namespaces: BTreeMap<String, Places>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Places {
    taken: BTreeMap<ActionId, Place>,
    /// Empty unless all places are taken.
    line: VecDeque<ActionId>,
    /// Index of `line`.
    in_line: BTreeSet<ActionId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Place {
    /// The action uses the place or passes it on before the step ends.
    Offered,
    Used {
        since: Time,
    },
}

impl Warming {
    pub(crate) fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    pub(crate) fn place_of(&self, name: &ActionId) -> Option<Place> {
        self.namespaces.get(name.namespace())?.taken.get(name).copied()
    }

    pub(crate) fn has_line(&self, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_some_and(|places| !places.line.is_empty())
    }

    /// Returns false if the action has to wait until it is offered a place.
    pub(crate) fn take_place(&mut self, name: &ActionId, now: Time) -> bool {
        let places = self.namespaces.entry(name.namespace().to_owned()).or_default();
        let has_place = places.taken.len() < MOST_WARMING || places.taken.contains_key(name);
        if has_place {
            places.taken.insert(name.clone(), Place::Used { since: now });
        } else if places.in_line.insert(name.clone()) {
            places.line.push_back(name.clone());
        }
        has_place
    }

    /// Returns the action to which the place is offered next.
    pub(crate) fn pass_on(&mut self, name: &ActionId) -> Option<ActionId> {
        let places = self.namespaces.get_mut(name.namespace())?;
        places.taken.remove(name)?;
        let next = places.line.pop_front();
        if let Some(next) = &next {
            places.in_line.remove(next);
            places.taken.insert(next.clone(), Place::Offered);
        } else if places.taken.is_empty() {
            self.namespaces.remove(name.namespace());
        }
        next
    }
}
