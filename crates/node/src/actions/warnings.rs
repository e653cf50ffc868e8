//! Tells the user who makes a change what the mesh can't do for it.

use std::sync::Arc;

use embermesh_core::placement::{Profile, Wishes};
use embermesh_engine::Runtime;
use embermesh_types::annotations::{HOST_NAME, REQUIRE_LABELS};
use embermesh_types::service::Service;
use embermesh_types::{labels, name};

use super::registry::{ActionChange, RegistryError};
use super::{ActionError, Actions, variables};
use crate::actions::registry::entity::Action;
use crate::peers::protocol::Feature;

/// A message names at most this many nodes.
const MOST_NAMED: usize = 8;

impl Actions {
    /// Refuses to require labels that no live node has. A slip of the pen would take the action down.
    pub(super) fn check_labels(&self, change: &ActionChange, before: Option<&Action>) -> Result<(), ActionError> {
        let set = change.metadata.annotations.iter().flatten().rfind(|annotation| annotation.key == REQUIRE_LABELS);
        let wanted = set.and_then(|annotation| labels::wanted(&annotation.value).ok()).unwrap_or_default();
        let is_new = !change.is_import && before.is_none_or(|before| before.labels(REQUIRE_LABELS) != wanted);
        match self.lacks_labels(&wanted).filter(|_| is_new) {
            Some(why) => Err(ActionError::FitsNoNode(why)),
            None => Ok(()),
        }
    }

    /// Refuses a `host-name` that the user gives while a member would ignore it.
    pub(super) fn check_host_name(&self, change: &ActionChange, before: Option<&Action>) -> Result<(), ActionError> {
        let set = change.metadata.annotations.iter().flatten().rfind(|annotation| annotation.key == HOST_NAME);
        let is_new = set.is_some_and(|set| before.and_then(|before| before.annotation(HOST_NAME)) != Some(&set.value));
        if is_new && !change.is_import && change.restores.is_none() {
            self.membership.check_all_know(Feature::HostName).map_err(RegistryError::BadService)?;
        }
        Ok(())
    }

    pub(super) fn check_stacks_are_known(
        &self,
        change: &ActionChange,
        before: Option<&Action>,
    ) -> Result<(), ActionError> {
        let needs_it = |service: &Service| service.stack.is_some() || !service.ports.is_empty();
        if change.service.as_ref().is_some_and(needs_it)
            && !before.and_then(Action::service).is_some_and(|it| needs_it(it))
        {
            self.membership.check_all_know(Feature::Stacks).map_err(RegistryError::BadService)?;
        }
        Ok(())
    }

    pub(crate) fn lacks_labels(&self, wanted: &[String]) -> Option<String> {
        let has_all = |profile: &Profile| wanted.iter().all(|label| profile.has(label));
        let is_met = wanted.is_empty()
            || self.context.driver().look(|core| core.hosts().profiles().any(|(_, p)| p.is_some_and(has_all)));
        (!is_met).then(|| {
            format!("no live node has {}: see `embermesh members`, or start one with --label", wanted.join(" and "))
        })
    }

    pub(crate) fn warnings(&self, entry: &Arc<Action>) -> Vec<String> {
        let package = name::split(&entry.name).0.and_then(|name| self.registry().get_as(&entry.namespace, name).ok());
        [self.obstacles(entry), variables::warnings(entry, package.as_deref())].concat()
    }

    /// What the mesh lacks for the action.
    pub(crate) fn obstacles(&self, entry: &Arc<Action>) -> Vec<String> {
        let handler = entry.on_failure().filter(|name| self.registry().get_called(&entry.namespace, name).is_none());
        let unheard =
            handler.map(|name| format!("there is no action `{name}`, which is set as its failure handler: create it"));
        if !entry.kind.has_containers() {
            return Vec::from_iter(unheard);
        }
        let fits_nowhere = self.fits_nowhere(entry).or_else(|| self.without_network(entry));
        match entry.service() {
            Some(_) => fits_nowhere.into_iter().chain(self.url_warnings(entry)).collect(),
            None => fits_nowhere.into_iter().chain(unheard).collect(),
        }
    }

    fn without_network(&self, entry: &Action) -> Option<String> {
        let (node, namespace) = (self.context.id(), &entry.namespace);
        let runs_docker = || {
            self.context
                .driver()
                .look(|core| core.hosts().profiles().any(|(_, p)| p.is_some_and(|p| !p.has("engine=process"))))
        };
        (entry.is_outbound() && !self.context.config().docker.lets_out(namespace) && runs_docker()).then(|| {
            format!("docker.outbound of {node} does not name {namespace}, so the function gets no network on Docker")
        })
    }

    pub(crate) fn fits_nowhere(&self, entry: &Arc<Action>) -> Option<String> {
        let spec = self.catalog().spec(entry);
        let misfits = self.context.driver().look(|core| {
            let why = core
                .hosts()
                .profiles()
                .map(|(node, profile)| Some(format!("{node} {}", misfit(profile?, core.hosts().wishes(&spec))?)));
            why.collect::<Option<Vec<_>>>()
        });
        let why = first_few(misfits?);
        // An engine that refuses executables runs no code at all, and knows why.
        let refusal = self.engine.supports(Runtime::Native, 1).err().map(|refusal| format!("; {refusal}"));
        Some(format!("the action fits no live node: {why}{}", refusal.unwrap_or_default()))
    }
}

fn misfit(profile: &Profile, wishes: Wishes<'_>) -> Option<String> {
    let (asks, needed_mb) = (&wishes.spec.constraints, wishes.spec.memory_mb);
    let mut wanted = wishes.required().chain(&asks.arch).map(String::as_str).chain(asks.runtime);
    match (wanted.find(|label| !profile.has(label)), &profile.dedication) {
        (Some(label), _) => Some(format!("lacks {label}")),
        _ if profile.fits(wishes) => None,
        (_, Some(dedication)) if needed_mb <= profile.memory_mb => {
            Some(format!("is dedicated to {}", dedication.label))
        }
        _ => Some(format!("has {} of the {needed_mb} MB", profile.memory_mb)),
    }
}

fn first_few(all: Vec<String>) -> String {
    match all.len().saturating_sub(MOST_NAMED) {
        0 => all.join(", "),
        more => format!("{} and {more} more", all[..MOST_NAMED].join(", ")),
    }
}
