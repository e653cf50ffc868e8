//! What a node or a command of 0.6 must still hear. Release 0.8 deletes this file.

use embermesh_core::placement::Profile;
use serde::Serialize;

/// The gossip key `p`. Without the flags, 0.6 would ask this node for no start ahead, and choose other homes than it.
#[derive(Serialize)]
pub(super) struct WithProfileFlags<'a> {
    #[serde(flatten)]
    profile: &'a Profile,
    starts_ahead: bool,
    sums_demand: bool,
}

impl<'a> WithProfileFlags<'a> {
    pub(super) fn of(profile: &'a Profile) -> Self {
        Self { profile, starts_ahead: true, sums_demand: true }
    }
}
