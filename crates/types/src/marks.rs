//! The `further` fields of triggers, rules, schedules and shared packages.

use serde::Deserialize;

use crate::action::{ActionEntry, EntryRevision, Kind};

/// The revision that created a trigger, or that created or last moved a schedule.
pub const BORN: &str = "born";
/// The `BORN` of the trigger for which a rule was enabled. So a trigger that is made again has no active rules.
pub const ACTIVE_FOR: &str = "active_for";
/// A package was published at a node that shares. Earlier versions stored `publish`, and it meant nothing.
pub const SHARED: &str = "shared";
/// A binding or a sequence may refer to other namespaces only as long as they share the package.
pub const BORROWS: &str = "borrows";

impl ActionEntry {
    pub fn mark<'a, T: Deserialize<'a>>(&'a self, name: &str) -> Option<T> {
        T::deserialize(self.further.get(name)?).ok()
    }

    pub fn born(&self) -> Option<EntryRevision> {
        self.mark(BORN)
    }

    pub fn is_active_for(&self, trigger: &Self) -> bool {
        self.further.get(ACTIVE_FOR).is_some_and(|born| trigger.further.get(BORN) == Some(born))
    }

    pub fn is_shared(&self) -> bool {
        self.is_published() && self.mark(SHARED) == Some(true)
    }

    /// Only its owner can use a binding.
    pub fn is_published(&self) -> bool {
        self.kind == Kind::Package && self.publish && self.binding.is_none()
    }

    pub fn borrows(&self) -> bool {
        matches!(self.kind, Kind::Rule | Kind::Schedule) || self.mark(BORROWS) == Some(true)
    }
}
