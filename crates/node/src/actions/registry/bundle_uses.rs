//! Which actions need each bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use embermesh_core::quota::Limit;
use embermesh_store::bundles::BundleId;

use super::Registry;
use super::entity::{Action, Collected as _};
use crate::code::bundles::BundleUse;

impl Registry {
    /// The bundles of all actions, their earlier revisions and their drafts.
    pub(crate) fn bundles_in_use(&self) -> BTreeMap<BundleId, BundleUse> {
        let (known, mut all) = (self.known.read(), BTreeMap::new());
        let drafts = Vec::from_iter(known.drafts.iter().filter_map(Weak::upgrade));
        let published = known.all().filter_map(Action::of).map(|action| (action, true));
        for (action, is_published) in published.chain(drafts.iter().map(|draft| (draft, false))) {
            for (age, hash) in action.bundles_by_age() {
                let used = all.entry(BundleId::new(&action.namespace, hash));
                let used = used.or_insert(BundleUse { age, is_published, actions: BTreeSet::new() });
                used.age = used.age.min(age);
                used.actions.insert(format!("{}/{}", action.namespace, action.name));
            }
        }
        all
    }

    pub(crate) fn allowed_code_bytes(&self, namespace: &str) -> Option<u64> {
        Some(self.limits_of(namespace).get(Limit::Code)?.max(self.known.read().totals(namespace).code_bytes))
    }
}
