//! Data that a model checker ignores when it compares states.

use std::hash::{Hash, Hasher};

/// All values are equal, and hash to nothing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Aside<T>(pub(crate) T);

impl<T> PartialEq for Aside<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Aside<T> {}

impl<T> Hash for Aside<T> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
