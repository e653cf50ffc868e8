//! Finds the nodes for the commands that replace a volume's files: a fill, and going back to a snapshot.

use embermesh_core::NodeId;
use embermesh_proto::v1::volume_request::Step;
use embermesh_proto::v1::{BeginFill, RestoreSnapshot};
use embermesh_types::volume::{RestoreRequest, Restored, SnapshotList, State, Transfer};
use serde::de::DeserializeOwned;

use super::{DISK_TIMEOUT, MeshVolumes, Survey, present};
use crate::actions::registry::entity::Action;
use crate::context::OperatorError;
use crate::volumes::{LONGEST_JOB, VolumeKey};

impl MeshVolumes<'_> {
    /// Those that any live node keeps, the oldest first.
    pub(crate) async fn snapshots(&self, key: &VolumeKey) -> Result<SnapshotList, OperatorError> {
        self.snapshots_in(&self.survey(&key.namespace).await, key).await
    }

    pub(crate) async fn restore_snapshot(
        &self,
        key: &VolumeKey,
        RestoreRequest { snapshot, force }: RestoreRequest,
    ) -> Result<Restored, OperatorError> {
        let survey = self.survey(&key.namespace).await;
        let found = self.snapshots_in(&survey, key).await?.snapshots.into_iter().find(|it| it.id == snapshot);
        let missing = || format!("no live node has the snapshot {snapshot}: see `embermesh volume snapshots`");
        let node = found.ok_or_else(|| OperatorError::NotFound(missing()))?.node;
        let volume = self.find_in(&survey, key)?;
        // A node that has lost the files may still have the snapshots.
        let has_title = survey.nodes_with(key).any(|node| node.as_str() == volume.place.node);
        let primary = if has_title { volume.place } else { present(volume)? }.term().node;
        let step = Step::Restore(RestoreSnapshot { node, snapshot, force });
        parse(&self.volumes.link(&primary, key.clone()).call(step, LONGEST_JOB).await?.data)
    }

    /// A volume that no live node has, not even as a copy, is made anew by its fill.
    pub(crate) async fn begin_fill(
        &self,
        key: &VolumeKey,
        of_pieces: bool,
        force: bool,
    ) -> Result<Transfer, OperatorError> {
        let survey = self.survey(&key.namespace).await;
        let is_its = |service: &Action| {
            service.namespace == key.namespace
                && service.volume().and_then(|it| it.place).is_some_and(|it| it.id == key.id)
        };
        let found = self.find_in(&survey, key);
        let is_lost = found.as_ref().map_or(true, |volume| volume.state == State::Away && volume.copy.is_none());
        let Some(service) = is_lost.then(|| self.actions.registry().all::<Action>(is_its).pop()).flatten() else {
            let step = Step::BeginFill(BeginFill { of_pieces, force, lost_by: String::new() });
            return self.begin_transfer_at(present(found?)?.term().node, key, step).await;
        };
        if let Some(silent) = survey.silent.first() {
            let why = format!("node {silent} does not answer, and may have the volume: try again, or stop that node");
            return Err(OperatorError::Unavailable(why));
        }
        // Any other folder than that of a primary without its files is left from a fill, which may have lacked room there.
        let with_folder = Vec::from_iter(survey.nodes_with(key));
        let primary = found.ok().filter(|volume| volume.problem.is_some()).map(|volume| volume.place.term().node);
        let node = match primary.filter(|primary| with_folder.contains(&primary)) {
            Some(primary) => primary,
            None => self.node_for_volume(&service, &with_folder).ok_or_else(|| self.no_node_for_volume(&service))?,
        };
        self.begin_transfer_at(
            node,
            key,
            Step::BeginFill(BeginFill { of_pieces, force, lost_by: service.name.clone() }),
        )
        .await
    }

    async fn snapshots_in(&self, survey: &Survey, key: &VolumeKey) -> Result<SnapshotList, OperatorError> {
        self.find_in(survey, key)?;
        let mut all = SnapshotList { errors: survey.errors.clone(), ..SnapshotList::default() };
        for node in survey.nodes_with(key) {
            match self.volumes.link(node, key.clone()).call(Step::Snapshots(true), DISK_TIMEOUT).await {
                Ok(reply) => {
                    let SnapshotList { snapshots, bytes, .. } = parse(&reply.data)?;
                    all.snapshots.extend(snapshots);
                    all.bytes += bytes;
                }
                Err(error) => all.errors.push(error.to_string()),
            }
        }
        all.snapshots.sort_by_key(|snapshot| snapshot.id);
        Ok(all)
    }
}

impl Survey {
    /// The one with the newest folder first.
    fn nodes_with(&self, key: &VolumeKey) -> impl Iterator<Item = &NodeId> {
        self.folders.iter().filter(|(_, folder)| folder.place.id == key.id).map(|(node, _)| node)
    }
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, OperatorError> {
    serde_json::from_slice(json)
        .map_err(|error| OperatorError::Unavailable(format!("a node's answer is unreadable: {error}")))
}
