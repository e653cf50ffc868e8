//! Finds, makes and deletes the volumes of the mesh.

use std::sync::Arc;
use std::time::Duration;

use embermesh_proto::v1;
use embermesh_proto::v1::operate_request::Command;
use embermesh_store::volumes::Marker;
use embermesh_types::volume::{Place, VolumeView, Volumes};

use super::remote::{Member, run_at_peers};
use super::{Operations, OperatorError};
use crate::actions::registry::entity::Action;

const DISK_TIMEOUT: Duration = Duration::from_secs(60);

impl Operations {
    pub(crate) async fn volumes(self: &Arc<Self>, namespace: &str) -> Volumes {
        let mut all = Volumes { volumes: Vec::new(), errors: self.absences() };
        for answer in self.ask_for_volumes(namespace).await {
            match answer {
                Ok(volumes) => all.volumes.extend(volumes),
                // A node that does not know the command has none.
                Err(OperatorError::Conflict(_)) => {}
                Err(error) => all.errors.push(error.to_string()),
            }
        }
        all.volumes.sort_by(|a, b| a.service.cmp(&b.service));
        all
    }

    /// The volume that an earlier service of this name has left, or else a new one at the node that suits the service best.
    pub(crate) async fn place_volume(
        self: &Arc<Self>,
        service: &Action,
        paths: Vec<String>,
    ) -> Result<Place, OperatorError> {
        if let Some(place) = self.left_volume(service).await? {
            return Ok(place);
        }
        // The catalog keeps what it is shown, and a draft that lives on would keep its code.
        let service = Arc::new(service.clone());
        let Some(node) = self.trial_nodes(&service).into_iter().next() else {
            let why = self.actions.fits_nowhere(&service).unwrap_or("the nodes that it fits are draining".to_owned());
            return Err(OperatorError::Unavailable(format!("no node can take the volume: {why}")));
        };
        let command =
            v1::CreateVolumeCommand { namespace: service.namespace.clone(), service: service.name.clone(), paths };
        Member::find(self, node.as_str())?.run(Command::CreateVolume(command), DISK_TIMEOUT).await
    }

    pub(crate) async fn delete_volume(self: &Arc<Self>, namespace: &str, id: &str) -> Result<(), OperatorError> {
        let found = self.volumes(namespace).await.volumes.into_iter().find(|volume| volume.place.id == id);
        let missing =
            || OperatorError::NotFound("no live node has that volume: see `embermesh volume list`".to_owned());
        let Place { id, node } = found.ok_or_else(missing)?.place;
        let command = v1::DeleteVolumeCommand { namespace: namespace.to_owned(), id };
        Member::find(self, &node)?.run(Command::DeleteVolume(command), DISK_TIMEOUT).await
    }

    pub(super) async fn volumes_here(&self, namespace: Option<&str>) -> Result<Vec<VolumeView>, OperatorError> {
        let unreadable = |error| {
            OperatorError::Unavailable(format!("the volumes of node {} can't be read: {error}", self.context.id()))
        };
        self.containers.list_volumes(namespace).await.map_err(unreadable)
    }

    pub(super) async fn create_volume_here(&self, command: v1::CreateVolumeCommand) -> Result<Place, OperatorError> {
        let v1::CreateVolumeCommand { namespace, service, paths } = command;
        let created = self.containers.create_volume(Marker { namespace, service, paths }).await;
        created.map_err(|error| {
            OperatorError::Conflict(format!(
                "no volume can be made in the data folder of node {}: {error}",
                self.context.id()
            ))
        })
    }

    pub(super) async fn delete_volume_here(&self, command: v1::DeleteVolumeCommand) -> Result<(), OperatorError> {
        let deleted = self.containers.delete_volume(&command.namespace, &command.id).await;
        deleted.map_err(|error| OperatorError::Conflict(format!("the volume was not deleted: {error}")))
    }

    pub(super) async fn check_leaves_no_volume(&self) -> Result<(), OperatorError> {
        let volumes = self.volumes_here(None).await?;
        let Some(VolumeView { service, .. }) = volumes.first() else { return Ok(()) };
        Err(OperatorError::Conflict(format!(
            "the node has {} of the mesh's volumes, such as that of `{service}`: delete them, or drain it and then give --force, \
             which leaves their files here and their services down",
            volumes.len()
        )))
    }

    async fn left_volume(self: &Arc<Self>, service: &Action) -> Result<Option<Place>, OperatorError> {
        let mut volumes = Vec::new();
        let mut silences = self.absences();
        for answer in self.ask_for_volumes(&service.namespace).await {
            match answer {
                Ok(found) => volumes.extend(found),
                // Such a node would go on running an earlier revision, without the folder.
                Err(OperatorError::Conflict(_)) => {
                    let why =
                        "a node is older than version 0.5, which volumes need: see `embermesh members`, and upgrade it";
                    return Err(OperatorError::Conflict(why.to_owned()));
                }
                Err(error) => silences.push(error.to_string()),
            }
        }
        let earlier = self.actions.registry().get_any(&service.namespace, &service.name);
        let last = earlier.as_ref().and_then(|entity| entity.volume()?.place);
        volumes.retain(|volume| volume.service == service.name);
        if volumes.iter().any(|volume| Some(&volume.place) == last.as_ref()) {
            return Ok(last);
        }
        // The silent node may have the data, or may run the present revision and make a conflicting one.
        let has_past = last.is_some() || earlier.is_some_and(|entity| !entity.is_deleted());
        if let Some(silence) = silences.first().filter(|_| has_past) {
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
        Ok(volumes.pop().map(|volume| volume.place))
    }

    async fn ask_for_volumes(self: &Arc<Self>, namespace: &str) -> Vec<Result<Vec<VolumeView>, OperatorError>> {
        let mut answers = run_at_peers(self, Command::ListVolumes(namespace.to_owned())).await;
        answers.push(self.volumes_here(Some(namespace)).await);
        answers
    }

    /// A sentence for each member that is away.
    fn absences(&self) -> Vec<String> {
        let live = self.membership.peers().live();
        let members = self.context.driver().look(|core| Vec::from_iter(core.quotas().members().peers().cloned()));
        let away = members.iter().filter(|member| live.iter().all(|(id, _)| id != *member));
        away.map(|node| format!("node {node} is away")).collect()
    }
}
