//! A deployment tries a draft on one node, and publishes it only if its code has loaded there. Meanwhile the nodes start
//! the successors of the containers that are in use.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{ActionId, Input, NodeId};
use embermesh_host::detached::Detached;
use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_types::annotations::DISPOSABLE;
use embermesh_types::deploy_api::Deployed;
use embermesh_types::service::Workload;
use futures::FutureExt as _;
use futures::future::{OptionFuture, join_all, ready};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Operations;
use super::remote::{CALL_TIMEOUT, Member, run_at_peers};
use crate::actions::ActionError;
use crate::actions::registry::entity::{Action, Entity};
use crate::actions::registry::{Draft, wire};
use crate::containers::trials::TrialOptions;
use crate::peers::predecessor;
use crate::volumes::mounter::UPDATE_PATIENCE;

pub(super) const MOST_NODES: usize = 3;

/// What a draft has to pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trial {
    /// Its release command, if it has one, and then its start.
    WithRelease,
    Start,
    Skipped,
}

/// Why a trial has no verdict.
#[derive(Clone)]
enum NoVerdict {
    /// The node could not find out whether the code loads, and has run no release command.
    Lapsed(String),
    /// The node or its reply was lost.
    Unknown(String),
}

struct Published {
    entry: Arc<Action>,
    warning: Option<String>,
}

/// The services that this node is deploying with their release commands.
#[derive(Default)]
pub(crate) struct Releases(Mutex<HashSet<ActionId>>);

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
        force: bool,
    ) -> Result<Deployed, ActionError> {
        let before = draft.replaces().cloned();
        let (outcome, published) = match &before {
            Some(before) if draft.is_unchanged() => {
                // The published version may not have started yet, for want of a snapshot.
                if force {
                    self.prepare_volume(&draft.entry, Some(&before.version)).await?;
                }
                ("unchanged", Published { entry: before.clone(), warning: None })
            }
            Some(_) => ("updated", self.try_and_publish(draft, trial, force).await?),
            None => ("created", self.try_and_publish(draft, trial, force).await?),
        };
        Box::pin(self.await_instances(&published.entry)).await?;
        Ok(self.deployed(outcome, published, before.as_deref()).await)
    }

    /// Deploys a draft that changes nothing, so that all containers get successors.
    pub(crate) async fn restart(self: &Arc<Self>, draft: Draft, force: bool) -> Result<Deployed, ActionError> {
        let published = self.try_and_publish(draft, Trial::Start, force).await?;
        Box::pin(self.await_instances(&published.entry)).await?;
        Ok(self.deployed("restarted", published, None).await)
    }

    /// Comes before a draft is published without a trial. Unless `force`, it fails if its volume can't be kept as a snapshot.
    pub(crate) async fn prepare_update(self: &Arc<Self>, draft: &Draft, force: bool) -> Result<(), ActionError> {
        if !force && draft.replaces().is_none_or(|before| draft.entry.runs_like(before)) {
            return Ok(());
        }
        self.prepare_volume(&draft.entry, force.then_some(&draft.entry.version)).await
    }

    pub(super) fn is_releasing(&self, service: &ActionId) -> bool {
        self.releases.0.lock().contains(service) || self.containers.trials.runs_release(service)
    }

    /// Whether this node leads or tries a deployment that has a release command.
    pub(crate) fn has_releases(&self) -> bool {
        self.containers.trials.is_deploying_with_release() || !self.releases.0.lock().is_empty()
    }

    /// A node that does not answer now refuses the start later, if it has to.
    async fn prepare_volume(self: &Arc<Self>, entry: &Action, forced: Option<&String>) -> Result<(), ActionError> {
        let Some((place, size_mb)) = entry.volume().and_then(|it| Some((it.place?, it.size_mb))) else { return Ok(()) };
        let node = NodeId::new(&place.node);
        if node != *self.context.id() && !self.membership.peers().is_live(&node) {
            return Ok(());
        }
        let command = Command::PrepareUpdate(v1::PrepareUpdateCommand {
            namespace: entry.namespace.clone(),
            volume: place.id,
            size_mb,
            forced_version: forced.cloned().unwrap_or_default(),
        });
        let Ok(member) = Member::find(self, node.as_str()) else { return Ok(()) };
        let patience = if forced.is_some() { CALL_TIMEOUT } else { UPDATE_PATIENCE + CALL_TIMEOUT };
        match member.run::<Option<String>>(command, patience).await {
            Ok(Some(why)) => Err(no_snapshot(&node, &why)),
            _ => Ok(()),
        }
    }

    async fn deployed(&self, outcome: &str, published: Published, before: Option<&Action>) -> Deployed {
        let entry = &published.entry;
        let of_certificates = self.certificates.await_hosts_of(entry).await;
        let tried_on = entry.tried_on.as_deref().map(NodeId::new);
        let of_data =
            OptionFuture::from(tried_on.as_ref().map(|node| self.warn_of_local_data(entry, node))).await.flatten();
        let server = entry.service().filter(|service| service.workload() == Workload::Http);
        Deployed {
            action: format!("{}/{}", entry.namespace, entry.name),
            outcome: outcome.to_owned(),
            current: entry.view(before),
            warnings: [
                self.actions.warnings(entry),
                of_certificates,
                Vec::from_iter(published.warning.into_iter().chain(of_data)),
            ]
            .concat(),
            notes: Vec::new(),
            urls: self.actions.urls(entry),
            ingress_addr: self
                .context
                .config()
                .listen
                .ingress
                .filter(|_| server.is_some() || entry.published_ports().next().is_some()),
            private: self.keyring.is_some() && server.is_some_and(|service| !service.public),
            internal_addr: entry.internal_addr(),
            published: entry
                .service()
                .into_iter()
                .flat_map(|it| it.published())
                .map(|(port, at)| (port, at.to_string()))
                .collect(),
        }
    }

    async fn try_and_publish(
        self: &Arc<Self>,
        draft: Draft,
        trial: Trial,
        force: bool,
    ) -> Result<Published, ActionError> {
        let is_switch = self.containers.switches_from(&draft.entry).is_some();
        let releases = trial == Trial::WithRelease && draft.entry.service().is_some_and(|it| it.release.is_some());
        let releasing = if releases { Some(self.begin_release(&draft.entry).await?) } else { None };
        let operations = self.clone();
        let deployment = Box::pin(async move {
            let _releasing = releasing;
            // Nobody is served from a switch's trial until the publication, so that must not wait for copies.
            if is_switch {
                operations.actions.spread_code(&draft.entry).await;
            }
            let tried = match trial == Trial::Skipped || !draft.entry.kind.has_containers() {
                true => operations.prepare_update(&draft, force).await.map(|()| None)?,
                false => Some(operations.try_somewhere(&draft.entry, draft.replaces(), releases, force).await?),
            };
            if !is_switch {
                operations.actions.spread_code(&draft.entry).await;
            }
            let (tried_on, reply) = tried.unzip();
            let why_no_undo = reply.map(|reply| reply.why_no_undo).filter(|why| !why.is_empty());
            let warning =
                why_no_undo.map(|why| format!("its volume has no snapshot from before this deployment: {why}"));
            let traces = tried_on.as_ref().and_then(|_| traces_of(&draft.entry, releases));
            // The old containers have served during the trial, and may have written their first database.
            let must_check = !is_switch && !force && !draft.entry.has_flag(DISPOSABLE);
            let replaced = Vec::from_iter(draft.replaces().filter(|_| must_check).cloned());
            let published = match operations.check_drops_no_data(&replaced).await {
                Ok(()) => operations.actions.publish(draft, tried_on).await,
                Err(refusal) => Err(ActionError::DropsData(refusal.to_string())),
            };
            let published = published.map_err(|cause| match traces {
                Some(traces) => ActionError::Unpublished { cause: Box::new(cause), traces },
                None => cause,
            });
            Ok(Published { entry: published?.typed()?, warning })
        });
        // A switch that is abandoned would leave its service down until the trial's hold ends, and a migration would lack its code.
        if is_switch || releases { Detached::new(deployment).await } else { deployment.await }
    }

    /// Two migrations must not run at once. Each node notes its own before it asks the others, so at most one goes on.
    async fn begin_release(self: &Arc<Self>, entry: &Action) -> Result<Releasing, ActionError> {
        let service = ActionId::new(&entry.namespace, &entry.name);
        if self.containers.trials.runs_release(&service) || !self.releases.0.lock().insert(service.clone()) {
            return Err(ActionError::Releasing);
        }
        let releasing = Releasing { operations: self.clone(), service };
        let question = v1::ReleasingCommand { namespace: entry.namespace.clone(), service: entry.name.clone() };
        if run_at_peers(self, Command::Releasing(question)).await.contains(&Ok(true)) {
            return Err(ActionError::Releasing);
        }
        Ok(releasing)
    }

    /// Returns the node on which the code has loaded, once the successors are ready or the start timeout has passed.
    async fn try_somewhere(
        &self,
        entry: &Arc<Action>,
        before: Option<&Arc<Action>>,
        releases: bool,
        force: bool,
    ) -> Result<(NodeId, v1::TrialReply), ActionError> {
        self.containers.loader.measure_bundles(entry).await;
        let catalog = self.actions.catalog();
        let (spec, old) = (catalog.spec(entry), before.map(|before| catalog.spec(before)));
        let mut nodes = self.trial_nodes(entry);
        if let Some(node) = nodes.first().filter(|_| spec.is_service()) {
            self.context.step(Input::ServicePlaced { action: spec.action.clone(), node: node.clone() });
        }
        let plan_for = |first: &NodeId| {
            let plan = self.context.driver().look(|core| core.placement().trial_plan(old.as_deref(), &spec, first));
            if plan.values().sum::<u32>() > 1 { plan } else { BTreeMap::new() }
        };
        let mut released = None;
        if releases && !nodes.is_empty() {
            let (node, reply) = self.release_somewhere(entry, &nodes, plan_for, force).await?;
            nodes = vec![node.clone()];
            released = Some((node, ready(Ok(reply)).boxed().shared()));
        }
        let plan = nodes.first().map(plan_for).unwrap_or_default();
        let trial = |node: &NodeId| {
            let (node, containers) = (node.clone(), plan.get(node).copied().unwrap_or(0));
            let options = TrialOptions { containers, releases: false, force };
            async move { self.try_on(&node, entry, options).await }.boxed().shared()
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
                    Ok(reply) => return Err(failed_trial(entry, &node, reply, releases)),
                    Err(NoVerdict::Lapsed(why)) => obstacles.push(format!("on {node}, {why}")),
                    Err(NoVerdict::Unknown(why)) => {
                        let traces = traces_of(entry, releases).map_or(String::new(), |traces| format!(". {traces}"));
                        obstacles.push(format!("on {node}, {why}{traces}"));
                    }
                }
            }
            if obstacles.is_empty() {
                obstacles.push("the nodes that it fits are draining".to_owned());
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
        force: bool,
    ) -> Result<(NodeId, v1::TrialReply), ActionError> {
        let mut obstacles = Vec::new();
        for node in nodes.iter().take(MOST_NODES) {
            let containers = plan_for(node).get(node).copied().unwrap_or(0);
            match self.try_on(node, entry, TrialOptions { containers, releases: true, force }).await {
                Ok(reply) if reply.error.is_empty() => return Ok((node.clone(), reply)),
                Ok(reply) => return Err(failed_trial(entry, node, reply, true)),
                Err(NoVerdict::Lapsed(why)) => obstacles.push(format!("on {node}, {why}")),
                Err(NoVerdict::Unknown(why)) => {
                    let outcome =
                        format!("the new revision is not deployed, since its trial on {node} has no verdict: {why}");
                    let error = traces_of(entry, true).unwrap_or_default();
                    return Err(ActionError::TrialFailed { outcome, error, logs: Vec::new() });
                }
            }
        }
        Err(ActionError::NotTried(obstacles.join("; ")))
    }

    /// The best first.
    pub(super) fn trial_nodes(&self, entry: &Arc<Action>) -> Vec<NodeId> {
        let spec = self.actions.catalog().spec(entry);
        match self.containers.switches_from(entry) {
            Some(old) => self.context.driver().look(|core| Vec::from_iter(core.placement().switch_node(&old, &spec))),
            None => self.context.driver().look(|core| core.placement().trial_nodes(&spec)),
        }
    }

    async fn try_on(
        &self,
        node: &NodeId,
        entry: &Arc<Action>,
        options: TrialOptions,
    ) -> Result<v1::TrialReply, NoVerdict> {
        if node == self.context.id() {
            return self.containers.clone().try_revision(entry, options).await.map_err(NoVerdict::Lapsed);
        }
        let TrialOptions { containers, releases, force } = options;
        let request =
            v1::TrialRequest { entry: wire::encode(&Entity::Action(entry.clone())), containers, releases, force };
        let client = self.membership.peers().client_for(node, request.entry.len());
        let mut client = client.ok_or_else(|| NoVerdict::Lapsed("the node is gone".to_owned()))?;
        let is_long = entry.has_bundle() || entry.volume().is_some() || releases;
        let why = tokio::select! {
            reply = timeout(self.containers.revision_patience(entry) + CALL_TIMEOUT, client.trial(request)) => match reply {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) if status.code() == Code::Aborted => return Err(NoVerdict::Lapsed(status.message().to_owned())),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "the node did not answer".to_owned(),
            },
            () = self.loss_of(node), if is_long => "the node is gone".to_owned(),
        };
        Err(NoVerdict::Unknown(why))
    }

    /// A host that loses its power closes no connection, and the patience for a bundle or a volume is long.
    pub(super) async fn loss_of(&self, node: &NodeId) {
        let peers = self.membership.peers();
        let epoch = peers.epoch(node);
        while peers.epoch(node) == epoch && peers.live().iter().any(|(live, _)| live == node) {
            sleep(CALL_TIMEOUT).await;
        }
    }
}

fn failed_trial(entry: &Action, node: &NodeId, reply: v1::TrialReply, releases: bool) -> ActionError {
    if reply.lacks_snapshot {
        return no_snapshot(node, &reply.error);
    }
    let volume = match entry.volume() {
        None => String::new(),
        Some(_) if reply.volume_outcome.is_empty() => format!(", and {}", predecessor::volume_outcome(&reply)),
        Some(_) => format!(", and {}", reply.volume_outcome),
    };
    let elsewhere = match entry.service() {
        None => "",
        Some(_) if releases => ". What it or its release command may have changed elsewhere, as in a database, stays",
        Some(_) => ". What it may have changed elsewhere, as in a database, stays",
    };
    let outcome = format!("the new revision does not start on node {node}, so it is not deployed{volume}{elsewhere}");
    ActionError::TrialFailed { outcome, error: reply.error, logs: reply.logs }
}

fn no_snapshot(node: &NodeId, why: &str) -> ActionError {
    ActionError::NoSnapshot(format!("on node {node}, {why}"))
}

/// What a trial may have left, if this node does not learn how it ends.
fn traces_of(entry: &Action, releases: bool) -> Option<String> {
    let release = releases.then_some("Its release command may have run, and what that has changed in a database stays");
    let volume =
        entry.volume().map(|_| "Its volume may keep what the trial has written: see `embermesh volume snapshots`");
    Some(Vec::from_iter(release.into_iter().chain(volume)).join(". ")).filter(|traces| !traces.is_empty())
}
