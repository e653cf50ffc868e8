//! Operators' commands for the volumes of the mesh, at any node.

pub(crate) mod down;
mod replacing;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use embermesh_core::volume::Term;
use embermesh_core::{ActionId, Input, NodeId};
use embermesh_proto::v1;
use embermesh_proto::v1::volume_request::Step;
use embermesh_store::volumes::Marker;
use embermesh_types::volume::{CopyView, Place, State, Transfer, VolumeView, Volumes};
use futures::{StreamExt as _, stream};

use crate::actions::Actions;
use crate::actions::registry::entity::Action;
use crate::containers::Containers;
use crate::context::{Context, OperatorError};
use crate::peers::membership::Membership;
use crate::volumes::{Error, LONGEST_JOB, VolumeKey};

const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const SURVEYED_AT_ONCE: usize = 64;

/// Has a member do something, which may be this node.
#[async_trait]
pub(crate) trait Members: Sync {
    /// With `only`, the answer may leave out the volumes with other ids.
    async fn list_volumes(&self, node: &NodeId, namespace: &str, only: Option<&str>) -> Result<Volumes, OperatorError>;

    async fn create_volume(
        &self,
        node: &NodeId,
        command: v1::CreateVolumeCommand,
        timeout: Duration,
    ) -> Result<Place, OperatorError>;
}

/// The volumes of all nodes. It keeps nothing: each command asks the members what they have.
pub(crate) struct MeshVolumes<'a> {
    pub(crate) members: &'a dyn Members,
    pub(crate) volumes: &'a Arc<crate::volumes::Volumes>,
    pub(crate) actions: &'a Actions,
    pub(crate) containers: &'a Containers,
    pub(crate) membership: &'a Membership,
    pub(crate) context: &'a Context,
}

/// The folders that the nodes have of a namespace's volumes.
#[derive(Default)]
struct Survey {
    /// Those of one volume stand together, the newest first.
    folders: Vec<(NodeId, VolumeView)>,
    /// The live nodes that may have more.
    silent: Vec<NodeId>,
    errors: Vec<String>,
}

/// Ranks the folders of one volume. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Newness {
    is_whole: bool,
    term: Term,
    state: State,
    as_of_ms: u64,
}

impl MeshVolumes<'_> {
    pub(crate) async fn list(&self, namespace: &str) -> Volumes {
        let survey = self.survey(namespace).await;
        Volumes { volumes: self.newest_of(&survey), errors: survey.errors }
    }

    /// Makes an empty volume at that node, or else at the one that suits the service best.
    pub(crate) async fn create_volume(
        &self,
        service: &Action,
        node: Option<NodeId>,
        paths: Vec<String>,
    ) -> Result<Place, OperatorError> {
        // The catalog keeps what it is shown, and a draft that lives on would keep its code.
        let service = Arc::new(service.clone());
        let best = || match self.containers.switches_from(&service) {
            Some(old) => {
                let spec = self.actions.catalog().spec(&service);
                self.context.driver().look(|core| core.placement().switch_node(&old, &spec))
            }
            None => self.node_for_volume(&service, &[]),
        };
        let node = node.or_else(best).ok_or_else(|| self.no_node_for_volume(&service))?;
        let action = ActionId::new(&service.namespace, &service.name);
        self.context.step(Input::ServicePlaced { action, node: node.clone() });
        let command =
            v1::CreateVolumeCommand { namespace: service.namespace.clone(), service: service.name.clone(), paths };
        self.members.create_volume(&node, command, DISK_TIMEOUT).await
    }

    /// Its copies go first, so that a failure leaves none that passes for the volume.
    pub(crate) async fn delete_volume(&self, key: &VolumeKey) -> Result<(), OperatorError> {
        let survey = self.survey(&key.namespace).await;
        self.find_in(&survey, key)?;
        for (node, _) in survey.folders.iter().rev().filter(|(_, folder)| folder.place.id == key.id) {
            self.volumes.link(node, key.clone()).call(Step::Delete(true), LONGEST_JOB).await?;
        }
        Ok(())
    }

    pub(crate) async fn move_volume(&self, key: &VolumeKey, to: String) -> Result<VolumeView, OperatorError> {
        self.volumes.link(&self.node_with(key).await?, key.clone()).call(Step::MoveTo(to), LONGEST_JOB).await?;
        self.find_in(&self.survey(&key.namespace).await, key)
    }

    /// `agreed` is the copy that the operator was shown.
    pub(crate) async fn recover_volume(
        &self,
        key: &VolumeKey,
        agreed: Option<CopyView>,
    ) -> Result<VolumeView, OperatorError> {
        let survey = self.survey(&key.namespace).await;
        let VolumeView { place: Place { node, generation, .. }, state, copy, .. } = self.find_in(&survey, key)?;
        let why = match copy {
            _ if state != State::Away => format!("node {node} has the volume, so there is nothing to recover"),
            _ if survey.silent.contains(&NodeId::new(&node)) => {
                format!("node {node} is live, and may still have the volume: stop it, or try again")
            }
            None => "no live node has a whole copy: bring a node back, or see `embermesh volume snapshots`, `volume fill` and `restore`".to_owned(),
            Some(copy) if agreed.as_ref() != Some(&copy) => {
                "the confirmed copy is not the newest: see `embermesh volume list`, and try again".to_owned()
            }
            Some(copy) => {
                self.volumes
                    .link(&NodeId::new(&copy.node), key.clone())
                    .call(Step::Recover(generation), LONGEST_JOB)
                    .await?;
                return self.find_in(&self.survey(&key.namespace).await, key);
            }
        };
        Err(OperatorError::Conflict(why))
    }

    /// Begins a save or a pull.
    pub(crate) async fn begin_transfer(&self, key: &VolumeKey, step: Step) -> Result<Transfer, OperatorError> {
        self.begin_transfer_at(self.node_with(key).await?, key, step).await
    }

    /// The result names the node too, which spares each part a search.
    async fn begin_transfer_at(&self, node: NodeId, key: &VolumeKey, step: Step) -> Result<Transfer, OperatorError> {
        let reply = self.volumes.link(&node, key.clone()).call(step, LONGEST_JOB).await?;
        Ok(Transfer { transfer: format!("{}-{node}", reply.session) })
    }

    pub(crate) async fn continue_transfer(
        &self,
        key: VolumeKey,
        transfer: &str,
        step: Step,
    ) -> Result<v1::VolumeReply, OperatorError> {
        let parsed = transfer.split_once('-').and_then(|(session, node)| Some((session.parse().ok()?, node)));
        let unknown = || OperatorError::NotFound("there is no such transfer: begin a save or a fill".to_owned());
        let (session, node) = parsed.ok_or_else(unknown)?;
        let mut link = self.volumes.link(&NodeId::new(node), key);
        link.session = session;
        let patience = if matches!(step, Step::Fill(_)) { LONGEST_JOB } else { DISK_TIMEOUT };
        Ok(link.call(step, patience).await?)
    }

    pub(crate) async fn volumes_here(&self, namespace: &str, only: Option<String>) -> Result<Volumes, OperatorError> {
        let unreadable = |error| {
            OperatorError::Unavailable(format!("the volumes of node {} can't be read: {error}", self.context.id()))
        };
        self.volumes.list(namespace, only).await.map_err(unreadable)
    }

    pub(crate) async fn create_volume_here(&self, command: v1::CreateVolumeCommand) -> Result<Place, OperatorError> {
        let v1::CreateVolumeCommand { namespace, service, paths } = command;
        let created = self.volumes.create(Marker { namespace, service, paths }).await;
        created.map_err(|error| {
            OperatorError::Conflict(format!(
                "no volume can be made in the data folder of node {}: {error}",
                self.context.id()
            ))
        })
    }

    /// Those where it has `failed` count as full.
    fn node_for_volume(&self, service: &Arc<Action>, failed: &[&NodeId]) -> Option<NodeId> {
        let spec = self.actions.catalog().spec(service);
        let mut pinned_mb = BTreeMap::from_iter(failed.iter().map(|&node| (node.clone(), u64::from(u32::MAX))));
        for other in self.actions.registry().all::<Action>(|action| action.volume().is_some()) {
            if let Some(place) = other.volume().and_then(|volume| volume.place) {
                *pinned_mb.entry(NodeId::new(&place.node)).or_default() += other.limits.memory;
            }
        }
        self.context.driver().look(|core| core.placement().volume_node(&spec, &pinned_mb))
    }

    fn no_node_for_volume(&self, service: &Arc<Action>) -> OperatorError {
        // That of a lost volume fits no node because of the volume itself.
        let is_placed = service.volume().is_some_and(|volume| volume.place.is_some());
        let why = match self.actions.fits_nowhere(service) {
            _ if is_placed => "no serving node has the engine, labels and memory that its service needs".to_owned(),
            why => why.unwrap_or("the nodes that it fits are draining".to_owned()),
        };
        OperatorError::Unavailable(format!("no node can take the volume: {why}"))
    }

    /// The volume that an earlier service of this name has left.
    pub(crate) async fn left_volume(&self, service: &Action) -> Result<Option<Place>, OperatorError> {
        let survey = self.survey(&service.namespace).await;
        let mut volumes = self.newest_of(&survey);
        let earlier = self.actions.registry().get_any(&service.namespace, &service.name);
        let last = earlier.as_ref().and_then(|entity| entity.volume()?.place);
        volumes.retain(|volume| volume.service == service.name && volume.state != State::Superseded);
        let is_last = |volume: &&VolumeView| last.as_ref().is_some_and(|last| last.id == volume.place.id);
        if let Some(volume) = volumes.iter().find(is_last) {
            return present(volume.clone()).map(Some);
        }
        // The silent node may have the data, or may run the present revision and make a conflicting one.
        let has_past = last.is_some() || earlier.is_some_and(|entity| !entity.is_deleted());
        if let Some(silence) = survey.errors.first().filter(|_| has_past) {
            return Err(OperatorError::Unavailable(format!(
                "`{}` may have data or containers at any member, and {silence}: bring it back, or forget it",
                service.name
            )));
        }
        if volumes.len() > 1 {
            let why = format!(
                "`{}` has had several volumes: see `embermesh volume list`, and delete all but one",
                service.name
            );
            return Err(OperatorError::Conflict(why));
        }
        volumes.pop().map(present).transpose()
    }

    async fn node_with(&self, key: &VolumeKey) -> Result<NodeId, OperatorError> {
        // A backup asks this for each volume, so it must not read all.
        let survey = self.survey_of(&key.namespace, Some(&key.id)).await;
        Ok(present(self.find_in(&survey, key)?)?.term().node)
    }

    fn find_in(&self, survey: &Survey, key: &VolumeKey) -> Result<VolumeView, OperatorError> {
        let missing =
            || OperatorError::NotFound("no live node has that volume: see `embermesh volume list`".to_owned());
        self.newest_of(survey).into_iter().find(|volume| volume.place.id == key.id).ok_or_else(missing)
    }

    /// One view of each volume. Its service may know of a later primary than its copy does.
    fn newest_of(&self, survey: &Survey) -> Vec<VolumeView> {
        let newest = |folders: &[(NodeId, VolumeView)]| {
            let mut volume = folders[0].1.clone();
            let service = self.actions.registry().get_any(&volume.namespace, &volume.service);
            let named = service.and_then(|service| service.volume()?.place).filter(|place| place.id == volume.place.id);
            let latest = folders.iter().map(|(_, folder)| folder.place.clone()).chain(named).max_by_key(Place::term);
            if let Some(later) = latest.filter(|place| *place != volume.place) {
                volume.place = later;
                volume.state = State::Away;
            }
            volume
        };
        survey.folders.chunk_by(|(_, a), (_, b)| a.place.id == b.place.id).map(newest).collect()
    }

    async fn survey(&self, namespace: &str) -> Survey {
        self.survey_of(namespace, None).await
    }

    async fn survey_of(&self, namespace: &str, only: Option<&str>) -> Survey {
        let ask = |node: NodeId| async move {
            let answer = self.members.list_volumes(&node, namespace, only).await;
            (node, answer)
        };
        let mut nodes = Vec::from_iter(self.membership.peers().live().into_iter().map(|(id, _)| id));
        nodes.push(self.context.id().clone());
        let mut survey = Survey { errors: self.absences(), ..Survey::default() };
        for (node, answer) in stream::iter(nodes).map(ask).buffered(SURVEYED_AT_ONCE).collect::<Vec<_>>().await {
            match answer {
                Ok(Volumes { volumes, errors }) => {
                    survey.folders.extend(volumes.into_iter().map(|volume| (node.clone(), volume)));
                    survey.errors.extend(errors);
                }
                Err(error) => {
                    survey.silent.push(node);
                    survey.errors.push(error.to_string());
                }
            }
        }
        survey
            .folders
            .sort_by_cached_key(|(_, it)| (it.service.clone(), it.place.id.clone(), Reverse(Newness::of(it))));
        survey
    }

    /// A sentence for each member that is away.
    fn absences(&self) -> Vec<String> {
        let live = self.membership.peers().live();
        let members = self.context.driver().look(|core| Vec::from_iter(core.quotas().members().peers().cloned()));
        let away = members.iter().filter(|member| live.iter().all(|(id, _)| id != *member));
        away.map(|node| format!("node {node} is away")).collect()
    }
}

impl Newness {
    fn of(VolumeView { place, state, copy, .. }: &VolumeView) -> Self {
        let as_of_ms = copy.as_ref().and_then(|copy| copy.as_of_ms).unwrap_or(u64::MAX);
        Self { is_whole: *state != State::Away || copy.is_some(), term: place.term(), state: *state, as_of_ms }
    }
}

impl From<Error> for OperatorError {
    fn from(error: Error) -> Self {
        match error {
            Error::Silent { .. } => Self::Unavailable(format!("{error}: see `embermesh volume list`")),
            Error::Refused { node, why } => Self::Conflict(format!("on node {node}: {why}")),
            error => Self::Conflict(error.to_string()),
        }
    }
}

fn present(VolumeView { place, state, service, .. }: VolumeView) -> Result<Place, OperatorError> {
    if state != State::Away {
        return Ok(place);
    }
    Err(OperatorError::Conflict(format!(
        "the volume of `{service}` belongs to node {}, which is away or has lost it: bring that back, or see `embermesh volume recover` and `volume delete`",
        place.node
    )))
}
