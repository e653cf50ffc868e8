//! A deployment tries a draft on one node, and publishes it only if its code has loaded there. Meanwhile the nodes start
//! the successors of the containers that are in use.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{ActionId, NodeId};
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_types::deploy_api::Deployed;
use embermesh_types::service::Workload;
use futures::FutureExt as _;
use futures::future::{join_all, ready};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Operations;
use super::remote::CALL_TIMEOUT;
use crate::actions::ActionError;
use crate::actions::registry::entity::{Action, Entity};
use crate::actions::registry::{Draft, wire};
use crate::containers::trials::{Verdict, as_failure};

const MOST_NODES: usize = 3;

/// What a draft has to pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trial {
    /// Its release command, if it has one, and then its start.
    WithRelease,
    Start,
    Skipped,
}

struct Published {
    entry: Arc<Action>,
    warning: Option<String>,
}

/// The services that this node is deploying with their release commands.
#[derive(Default)]
pub(super) struct Releases(Mutex<HashSet<ActionId>>);

struct Releasing {
    operations: Arc<Operations>,
    service: ActionId,
}

impl Drop for Releasing {
    fn drop(&mut self) {
        self.operations.releases.0.lock().remove(&self.service);
    }
}

impl Operations {
    /// Dropping the future during the trial changes nothing, except in a switch or with a release command.
    /// With `force`, it goes on although data may be lost.
    pub(crate) async fn deploy(
        self: &Arc<Self>,
        draft: Draft,
        trial: Trial,
        _force: bool,
    ) -> Result<Deployed, ActionError> {
        let before = draft.replaces().cloned();
        let (outcome, published) = match &before {
            Some(before) if draft.entry.changes_since(before).is_empty() && !before.follows_tag() => {
                ("unchanged", Published { entry: before.clone(), warning: None })
            }
            Some(_) => ("updated", self.try_and_publish(draft, trial).await?),
            None => ("created", self.try_and_publish(draft, trial).await?),
        };
        Ok(self.deployed(outcome, published, before.as_deref()).await)
    }

    /// Deploys a draft that changes nothing, so that all containers get successors.
    pub(crate) async fn restart(self: &Arc<Self>, draft: Draft) -> Result<Deployed, ActionError> {
        let published = self.try_and_publish(draft, Trial::Start).await?;
        Ok(self.deployed("restarted", published, None).await)
    }

    async fn deployed(&self, outcome: &str, published: Published, before: Option<&Action>) -> Deployed {
        let entry = &published.entry;
        let of_certificates = self.certificates.await_hosts_of(entry).await;
        let server = entry.service().filter(|service| service.workload() == Workload::Http);
        Deployed {
            action: format!("{}/{}", entry.namespace, entry.name),
            outcome: outcome.to_owned(),
            current: entry.view(before),
            warnings: [self.actions.warnings(entry), of_certificates, Vec::from_iter(published.warning)].concat(),
            urls: self.actions.urls(entry),
            ingress_addr: server.and(self.context.config().listen.ingress),
            private: self.keyring.is_some() && server.is_some_and(|service| !service.public),
            internal_addr: entry.internal_addr(),
        }
    }

    async fn try_and_publish(self: &Arc<Self>, draft: Draft, trial: Trial) -> Result<Published, ActionError> {
        let is_switch = self.containers.switches_from(&draft.entry).is_some();
        let releases = trial == Trial::WithRelease && draft.entry.service().is_some_and(|it| it.release.is_some());
        let releasing = releases.then(|| self.begin_release(&draft.entry)).transpose()?;
        let operations = self.clone();
        let deployment = Box::pin(async move {
            let _releasing = releasing;
            // Nobody is served from a switch's trial until the publication, so that must not wait for copies.
            if is_switch {
                operations.actions.spread_code(&draft.entry).await;
            }
            let tried = match trial == Trial::Skipped || !draft.entry.kind.has_containers() {
                true => None,
                false => Some(operations.try_somewhere(&draft.entry, draft.replaces(), releases).await?),
            };
            if !is_switch {
                operations.actions.spread_code(&draft.entry).await;
            }
            let (tried_on, reply) = tried.unzip();
            let why_no_undo = reply.map(|reply| reply.why_no_undo).filter(|why| !why.is_empty());
            let warning =
                why_no_undo.map(|why| format!("its volume has no snapshot from before this deployment: {why}"));
            Ok(Published { entry: operations.actions.publish(draft, tried_on).await?.typed()?, warning })
        });
        // A switch that is abandoned would leave its service down until the trial's hold ends, and a migration would lack its code.
        if is_switch || releases { Detached::new(deployment).await } else { deployment.await }
    }

    /// A user who has interrupted a deployment tries again while its migration still runs.
    fn begin_release(self: &Arc<Self>, entry: &Action) -> Result<Releasing, ActionError> {
        let service = ActionId::new(&entry.namespace, &entry.name);
        if !self.releases.0.lock().insert(service.clone()) {
            return Err(ActionError::Releasing);
        }
        Ok(Releasing { operations: self.clone(), service })
    }

    /// Returns the node on which the code has loaded, once the successors are ready or the start timeout has passed.
    async fn try_somewhere(
        &self,
        entry: &Arc<Action>,
        before: Option<&Arc<Action>>,
        releases: bool,
    ) -> Result<(NodeId, v1::TrialReply), ActionError> {
        self.containers.measure_bundles(entry).await;
        let catalog = self.actions.catalog();
        let (spec, old) = (catalog.spec(entry), before.map(|before| catalog.spec(before)));
        let mut nodes = self.trial_nodes(entry);
        let plan_for = |first: &NodeId| {
            let plan = self.context.driver().look(|core| core.trial_plan(old.as_deref(), &spec, first));
            if plan.values().sum::<u32>() > 1 { plan } else { BTreeMap::new() }
        };
        let mut released = None;
        if releases && !nodes.is_empty() {
            let (node, reply) = self.release_somewhere(entry, &nodes, plan_for).await?;
            nodes = vec![node.clone()];
            released = Some((node, ready(Ok(reply)).boxed().shared()));
        }
        let plan = nodes.first().map(plan_for).unwrap_or_default();
        let trial = |node: &NodeId| {
            let (node, containers) = (node.clone(), plan.get(node).copied().unwrap_or(0));
            async move { self.try_on(&node, entry, containers, false).await }.boxed().shared()
        };
        let mut planned = BTreeMap::from_iter(plan.keys().map(|node| (node.clone(), trial(node))));
        planned.extend(released);
        let successors = timeout(
            Duration::from_millis(entry.start_timeout_ms()),
            join_all(Vec::from_iter(planned.values().cloned())),
        );
        let tried = async {
            let mut obstacles = match entry.service() {
                Some(_) => Vec::from_iter(self.actions.fits_nowhere(entry)),
                None => self.actions.obstacles(entry),
            };
            for node in nodes.into_iter().take(MOST_NODES) {
                match planned.get(&node).cloned().unwrap_or_else(|| trial(&node)).await {
                    Ok(reply) if reply.error.is_empty() => return Ok((node, reply)),
                    Ok(reply) => return Err(failed_trial(entry, node, reply)),
                    Err(why) => obstacles.push(format!("on {node}, {why}")),
                }
            }
            if obstacles.is_empty() {
                obstacles.push("the nodes that it fits are draining, or of an older version".to_owned());
            }
            Err(ActionError::NotTried(obstacles.join("; ")))
        };
        Ok(tokio::try_join!(tried, successors.map(Ok))?.0)
    }

    /// Runs the release command and the first start. The next node tries only if the command has certainly not run.
    async fn release_somewhere(
        &self,
        entry: &Arc<Action>,
        nodes: &[NodeId],
        plan_for: impl Fn(&NodeId) -> BTreeMap<NodeId, u32>,
    ) -> Result<(NodeId, v1::TrialReply), ActionError> {
        let mut obstacles = Vec::new();
        for node in nodes.iter().take(MOST_NODES) {
            let containers = plan_for(node).get(node).copied().unwrap_or(0);
            match self.try_on(node, entry, containers, true).await {
                Ok(reply) if reply.error.is_empty() => return Ok((node.clone(), reply)),
                Ok(reply) => return Err(failed_release(entry, node.clone(), reply)),
                Err(why) => obstacles.push(format!("on {node}, {why}")),
            }
        }
        Err(ActionError::NotTried(obstacles.join("; ")))
    }

    /// The best first.
    pub(super) fn trial_nodes(&self, entry: &Arc<Action>) -> Vec<NodeId> {
        let spec = self.actions.catalog().spec(entry);
        match self.containers.switches_from(entry) {
            Some(old) => self.context.driver().look(|core| Vec::from_iter(core.switch_node(&old, &spec))),
            None => self.context.driver().look(|core| core.trial_nodes(&spec)),
        }
    }

    async fn try_on(&self, node: &NodeId, entry: &Arc<Action>, containers: u32, releases: bool) -> Verdict {
        if node == self.context.id() {
            return self.containers.clone().try_revision(entry, containers, releases).await;
        }
        let request = v1::TrialRequest { entry: wire::encode(&Entity::Action(entry.clone())), containers, releases };
        let mut client = self.membership.peers().client_for(node, request.entry.len()).ok_or("the node is gone")?;
        let is_long = entry.has_bundle() || entry.volume().is_some() || releases;
        let unknown = tokio::select! {
            reply = timeout(self.containers.revision_patience(entry) + CALL_TIMEOUT, client.trial(request)) => match reply {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if status.code() == Code::Aborted => return Err(status.message().to_owned()),
                Ok(Err(status)) => Err(status.message().to_owned()),
                Err(_) => Err("the node did not answer".to_owned()),
            },
            () = self.loss_of(node), if is_long => Err("the node is gone".to_owned()),
        };
        if releases { as_failure(unknown) } else { unknown }
    }

    /// A host that loses its power closes no connection, and the patience for a bundle or a volume is long.
    async fn loss_of(&self, node: &NodeId) {
        let peers = self.membership.peers();
        let epoch = peers.epoch(node);
        while peers.epoch(node) == epoch && peers.live().iter().any(|(live, _)| live == node) {
            sleep(CALL_TIMEOUT).await;
        }
    }
}

fn failed_trial(entry: &Action, node: NodeId, reply: v1::TrialReply) -> ActionError {
    let v1::TrialReply { error, logs, volume_is_unchanged, why_no_undo } = reply;
    let outcome = match entry.volume() {
        None => "so nothing was changed".to_owned(),
        Some(_) if volume_is_unchanged => "so nothing was changed, also in its volume".to_owned(),
        Some(_) => format!(
            "but it has had the volume, and its changes there stay. No snapshot could undo them: {}",
            if why_no_undo.is_empty() { "the node's version makes none" } else { &why_no_undo }
        ),
    };
    ActionError::TrialFailed { node, outcome, error, logs }
}

fn failed_release(entry: &Action, node: NodeId, reply: v1::TrialReply) -> ActionError {
    if !reply.why_no_undo.is_empty() {
        return failed_trial(entry, node, reply);
    }
    let volume =
        if entry.volume().is_some() && reply.volume_is_unchanged { ", and its volume is as it was" } else { "" };
    let outcome = format!("so it is not deployed{volume}. What its release command may have changed elsewhere stays");
    ActionError::TrialFailed { node, outcome, error: reply.error, logs: reply.logs }
}
