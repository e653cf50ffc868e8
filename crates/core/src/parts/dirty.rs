//! The actions that have to be served before a step ends.

use std::collections::BTreeSet;

use crate::ids::ActionId;

/// A warm call marks one action, and should not pay for an index. A change of members may mark thousands.
const UNINDEXED: usize = 8;

/// A stack that holds each action once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dirty {
    stack: Vec<ActionId>,
    /// Index of the stack above its first `UNINDEXED` places.
    upper: BTreeSet<ActionId>,
}

impl Dirty {
    pub(crate) fn is_empty(&self) -> bool {
        self.stack.is_empty()
    }

    pub(crate) fn mark(&mut self, name: &ActionId) {
        let is_low = self.stack.iter().take(UNINDEXED).any(|marked| marked == name);
        if !is_low && (self.stack.len() < UNINDEXED || self.upper.insert(name.clone())) {
            self.stack.push(name.clone());
        }
    }

    pub(crate) fn pop(&mut self) -> Option<ActionId> {
        let name = self.stack.pop()?;
        if self.stack.len() >= UNINDEXED {
            self.upper.remove(&name);
        }
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_comes_out_once_however_often_it_was_marked_and_can_be_marked_again() {
        let names: Vec<_> = (0..3 * UNINDEXED).map(|n| ActionId::new("ns", &n.to_string())).collect();
        let mut dirty = Dirty::default();
        for _ in 0..2 {
            names.iter().chain(&names).for_each(|name| dirty.mark(name));
            assert!(std::iter::from_fn(|| dirty.pop()).eq(names.iter().rev().cloned()));
        }
    }
}
