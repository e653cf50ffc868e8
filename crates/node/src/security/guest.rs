//! The one user of an open mesh.

/// The subject of every call, and the namespace that `_` means.
pub(crate) const GUEST: &str = "guest";

/// The guest's API key. It is no secret: OpenWhisk's standalone server ships it, and its tutorials use it.
pub(crate) const API_KEY: &str =
    "23bc46b1-71f6-4ed5-8c54-816aa4f8c502:123zO3xZCLrMN6v2BKK1dXYFpXlPkccOFqm12CdAsMgRU4VrNZ9lyGVCGuMDGIwP";
