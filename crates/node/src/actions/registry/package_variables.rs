//! A container gets its package's variables at its start. This module tells which containers a change of them outdates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use embermesh_types::name;

use super::Registry;
use super::entity::{Action, Head, Package};
use crate::actions::parameters;

impl Registry {
    /// The actions that inherit a variable which has changed in that package since the last call.
    pub(crate) fn take_outdated_actions(&self, namespace: &str, package: &str) -> Vec<Arc<Action>> {
        let changed = self.known.write().changed_variables.remove(&(namespace.to_owned(), package.to_owned()));
        let Some(changed) = changed.filter(|changed| !changed.is_empty()) else { return Vec::new() };
        let mut actions = self.contents(namespace, package);
        actions.retain(|action| changed.iter().any(|variable| inherits(action, variable)));
        actions
    }

    /// Whether a container with that label has what the action needs now. A label without the hash counts as
    /// current, so that an upgrade does not end its container.
    pub(crate) fn is_current(&self, action: &Action, label: &str) -> bool {
        let current = self.revision_label(action);
        let without_hash = current.replacen(&self.revision_with_variables(action), &action.revision.to_string(), 1);
        label == current || label == without_hash
    }

    /// The action's revision, and in a package a hash of the variables that it inherits.
    pub(super) fn revision_with_variables(&self, action: &Action) -> String {
        let Some(package) = name::split(&action.name).0 else { return action.revision.to_string() };
        let package = self.get_as::<Package>(&action.namespace, package);
        let mut inherited = package.map(|package| variables_of(&package)).unwrap_or_default();
        inherited.retain(|variable, _| inherits(action, variable));
        let mut hasher = blake3::Hasher::new();
        for (variable, value) in &inherited {
            hasher.update(format!("{variable}={value}\0").as_bytes());
        }
        format!("{}+{}", action.revision, hex::encode(&hasher.finalize().as_bytes()[..8]))
    }
}

/// The variables that are added, removed or given another value.
pub(super) fn changed(before: &Head, after: &Head) -> BTreeSet<String> {
    let before = variables_of(before);
    let after = variables_of(after);
    before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name)).cloned().collect()
}

fn variables_of(package: &Head) -> BTreeMap<String, String> {
    let all = parameters::overlay(package.parameters.iter());
    all.into_iter().filter(|it| it.init).map(|it| (it.key.clone(), it.value.to_text())).collect()
}

/// Whether the action has no parameter or secret of its own under that name.
fn inherits(action: &Action, variable: &str) -> bool {
    action.parameters.iter().all(|own| own.key != variable) && !action.secrets().contains_key(variable)
}
