//! The variables that users give an action, and the references in them that would arrive as plain text.

use std::collections::BTreeMap;

use embermesh_core::{ActionId, Input};
use embermesh_types::annotations::EXPAND_VOLUME;
use embermesh_types::variables::{VOLUME, named_in, names_volume, with_volume};

use super::registry::entity::{Action, Package};
use super::{Actions, parameters};

/// A container has these without being given them.
const USUAL: [&str; 8] = [VOLUME, "EMBERMESH_SERVICES", "EMBERMESH_BUSY", "PORT", "HOME", "PATH", "PWD", "TMPDIR"];

impl Actions {
    /// If that entity is a package, retires the containers that have earlier values of its variables.
    pub(super) fn report_changed_variables(&self, namespace: &str, name: &str) {
        for action in self.registry().take_outdated_actions(namespace, name) {
            self.context.step(Input::VariablesChanged { action: ActionId::new(namespace, &action.name) });
        }
    }
}

/// Those of the action over those of its package, without secrets. `volume` is its folder in the container.
pub(crate) fn of(action: &Action, package: Option<&Package>, volume: Option<&str>) -> BTreeMap<String, String> {
    let inherited = package.into_iter().flat_map(|package| package.parameters.iter());
    let bound = parameters::overlay(inherited.chain(action.parameters.iter()));
    let filled = |text: String| match volume {
        Some(folder) if action.has_flag(EXPAND_VOLUME) => with_volume(&text, folder),
        _ => text,
    };
    bound.into_iter().filter(|it| it.init).map(|it| (it.key.clone(), filled(it.value.to_text()))).collect()
}

/// They quote no value, since a `$` may be part of a password.
pub(super) fn warnings(action: &Action, package: Option<&Package>) -> Vec<String> {
    let has_volume = action.service().is_some_and(|service| service.volume.is_some());
    let variables = of(action, package, has_volume.then_some("/"));
    let secrets = action.secrets();
    let is_known = |name: &&str| USUAL.contains(name) || variables.contains_key(*name) || secrets.contains_key(*name);
    let mut warnings = Vec::new();
    for (variable, value) in &variables {
        let Some(name) = named_in(value).find(is_known) else { continue };
        let advice = match (names_volume(value), has_volume) {
            (true, true) => {
                format!("files there are not kept. Set it again, as in --set-env '{variable}=${VOLUME}/data'")
            }
            (true, false) => "files there are not kept. Deploy a service with --volume".to_owned(),
            (false, _) => "write the value out, or set the variable in the command of --run".to_owned(),
        };
        warnings.push(format!("the variable {variable} gets `${name}` as plain text: {advice}"));
    }
    // Options go to the image's own entry point, so no shell reads them.
    let options = action.service().and_then(|service| service.image_command(0));
    let options = options.filter(|words| words.first().is_some_and(|first| first.starts_with('-')));
    if let Some(name) = options.iter().flatten().flat_map(|word| named_in(word)).find(is_known) {
        warnings.push(format!("the options of --run get `${name}` as plain text: write the value out"));
    }
    warnings
}
