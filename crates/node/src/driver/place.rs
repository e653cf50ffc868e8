//! The place in the core of an activation that has no container of its own. A drain waits for it.

use std::fmt;
use std::sync::Arc;

use embermesh_core::Input;

use super::Driver;

/// Dropping it frees the place.
pub(crate) struct Place {
    owner: Arc<dyn AsRef<Driver> + Send + Sync>,
    number: u64,
}

impl Place {
    /// `owner` has the driver whose core gave out the `number`.
    pub(crate) fn new(owner: Arc<dyn AsRef<Driver> + Send + Sync>, number: u64) -> Self {
        Self { owner, number }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        (*self.owner).as_ref().step(Input::SequenceEnded { number: self.number });
    }
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Place").field(&self.number).finish()
    }
}
