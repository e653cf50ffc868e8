//! Tells the user who makes a change what the mesh can't do for it.

use std::sync::Arc;

use embermesh_core::placement::{Profile, Wishes};
use embermesh_engine::Runtime;
use embermesh_types::annotations::{EXPAND_VOLUME, REQUIRE_LABELS};
use embermesh_types::service::Service;
use embermesh_types::variables::VOLUME;
use embermesh_types::{labels, name};

use super::registry::{ActionChange, RegistryError};
use super::{ActionError, Actions, variables};
use crate::actions::registry::entity::Action;
use crate::peers::{About, Peer};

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

    /// Refuses a revision that older nodes would not get, while they would go on running the one before.
    pub(super) fn check_older_nodes(&self, change: &ActionChange, before: Option<&Action>) -> Result<(), ActionError> {
        let service = change.service.as_ref().or_else(|| Some(change.restores.as_ref()?.service()?));
        let is_news = service.is_some_and(Service::needs_workloads) && before.is_some_and(|it| !it.needs_workloads());
        // One that is down now would run it after its return.
        match self.peers_named(|peer| is_news && !peer.about.has_workloads) {
            Some(names) => Err(RegistryError::BadService(format!(
                "the version of {names} knows no --tcp, --worker, --always-on or --release, and would go on running its earlier revision: upgrade first, or delete the action"
            ))
            .into()),
            None => Ok(()),
        }
    }

    pub(crate) fn lacks_labels(&self, wanted: &[String]) -> Option<String> {
        let has_all = |profile: &Profile| wanted.iter().all(|label| profile.has(label));
        let is_met = wanted.is_empty()
            || self.context.driver().look(|core| core.profiles().any(|(_, p)| p.is_some_and(has_all)));
        (!is_met).then(|| {
            format!("no live node has {}: see `embermesh members`, or start one with --label", wanted.join(" and "))
        })
    }

    pub(crate) fn warnings(&self, entry: &Arc<Action>) -> Vec<String> {
        let package = name::split(&entry.name).0.and_then(|name| self.registry().get_as(&entry.namespace, name).ok());
        let unfilled = Vec::from_iter(self.unfilled_volume(entry));
        [self.obstacles(entry), variables::warnings(entry, package.as_deref()), unfilled].concat()
    }

    fn unfilled_volume(&self, entry: &Action) -> Option<String> {
        entry.service().filter(|service| service.volume.is_some() && entry.has_flag(EXPAND_VOLUME))?;
        let names = self.unaware(|about| !about.version.starts_with("0.5."))?;
        Some(format!(
            "on {names}, whose version is older, a variable gets `${VOLUME}` as plain text, and files there are not kept: upgrade first"
        ))
    }

    /// What the mesh lacks for the action.
    pub(crate) fn obstacles(&self, entry: &Arc<Action>) -> Vec<String> {
        let handler = entry.on_failure().filter(|name| self.registry().get_called(&entry.namespace, name).is_none());
        let unheard =
            handler.map(|name| format!("there is no action `{name}`, which is set as its failure handler: create it"));
        if !entry.kind.has_containers() {
            return Vec::from_iter(unheard);
        }
        let spec = self.catalog().spec(entry);
        let fits_nowhere = self.fits_nowhere(entry).or_else(|| self.without_network(entry));
        if entry.service().is_some() {
            let older = match entry.needs_workloads() {
                true => self.unaware(|about| about.has_workloads).map(|names| {
                    format!("the version of {names} is older, so neither visitors nor containers there reach this service: upgrade")
                }),
                false => self.unreached("a service", |about| about.has_services),
            };
            return fits_nowhere.into_iter().chain(older).chain(self.url_warnings(entry)).collect();
        }
        if entry.has_bundle() {
            let older = self.unreached("large code or an uploaded image", |about| about.has_bundles);
            return fits_nowhere.into_iter().chain(older).chain(unheard).collect();
        }
        let asks = &spec.constraints;
        let is_bound = asks.instances.is_some() || asks.min_warm > 0 || asks.needs_majority || !asks.require.is_empty();
        let hidden = self.older().filter(|_| !asks.secrets.is_empty()).map(|older| format!("an action with secrets does not reach {older}, whose version is older: upgrade them, or send users to other nodes"));
        fits_nowhere.into_iter().chain(self.older_nodes().filter(|_| is_bound)).chain(hidden).chain(unheard).collect()
    }

    fn without_network(&self, entry: &Action) -> Option<String> {
        let (node, namespace) = (self.context.id(), &entry.namespace);
        let runs_docker = || {
            self.context.driver().look(|core| core.profiles().any(|(_, p)| p.is_some_and(|p| !p.has("engine=process"))))
        };
        (entry.is_outbound() && !self.context.config().docker.lets_out(namespace) && runs_docker()).then(|| {
            format!("docker.outbound of {node} does not name {namespace}, so the function gets no network on Docker")
        })
    }

    pub(crate) fn fits_nowhere(&self, entry: &Arc<Action>) -> Option<String> {
        let spec = self.catalog().spec(entry);
        let misfits = self.context.driver().look(|core| {
            let why = core
                .profiles()
                .map(|(node, profile)| Some(format!("{node} {}", misfit(profile?, core.wishes(&spec))?)));
            why.collect::<Option<Vec<_>>>()
        });
        let why = first_few(misfits?);
        // An engine that refuses executables runs no code at all, and knows why.
        let refusal = self.engine.supports(Runtime::Native, 1).err().map(|refusal| format!("; {refusal}"));
        Some(format!("the action fits no live node: {why}{}", refusal.unwrap_or_default()))
    }

    /// Names the live peers that lack something.
    fn unaware(&self, is_known: fn(&About) -> bool) -> Option<String> {
        self.peers_named(|peer| peer.live && !is_known(&peer.about))
    }

    fn peers_named(&self, choose: impl Fn(&Peer) -> bool) -> Option<String> {
        let chosen = self.membership.peers().folders(choose);
        (!chosen.is_empty()).then(|| first_few(chosen.keys().map(ToString::to_string).collect()))
    }

    fn unreached(&self, what: &str, is_known: fn(&About) -> bool) -> Option<String> {
        let names = self.unaware(is_known)?;
        Some(format!(
            "{what} does not reach {names}, whose version is older: upgrade them, or send users to other nodes. They go on running any earlier revision that they have, and a change there brings it back everywhere"
        ))
    }

    /// A warning if live nodes take no part in limits and placement.
    pub(crate) fn older_nodes(&self) -> Option<String> {
        Some(format!(
            "limits and labels do not hold for the calls and changes that arrive at {}, whose version is older: upgrade them, or send users to other nodes",
            self.older()?
        ))
    }

    fn older(&self) -> Option<String> {
        let older: Vec<_> = self.context.driver().look(|core| {
            core.profiles().filter(|(_, profile)| profile.is_none()).map(|(node, _)| node.to_string()).collect()
        });
        (!older.is_empty()).then(|| first_few(older))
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
