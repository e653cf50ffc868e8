//! Deploys a draft with the volume that it needs: one that it asks for, or one for the paths that its image declares.

use std::sync::Arc;

use embermesh_host::detached::Detached;
use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{DISPOSABLE, HOST_NAME};
use embermesh_types::deploy_api::Deployed;
use embermesh_types::json::Json;
use embermesh_types::service::{Service, as_host_label};
use embermesh_types::volume::Volume;

use super::error::ApiError;
use super::request::Request;
use super::{Shared, entities};
use crate::actions::ActionError;
use crate::actions::registry::entity::Action;
use crate::actions::registry::{ActionChange, Draft, Metadata};
use crate::containers::local_data::shown;
use crate::operate::{OperatorError, Seed, Trial};
use crate::peers::protocol::Feature;

pub(super) async fn deploy(front: Shared, request: Request, draft: Draft, force: bool) -> Result<Deployed, ApiError> {
    let operations = &front.node.operations;
    let mut notes = Vec::new();
    let mut volume = draft.entry.volume();
    let declared = declared_paths(&front, &draft, force).await?;
    if !declared.is_empty() {
        notes.push(format!(
            "the image declares {} as a VOLUME, so the service has a volume, and one instance",
            shown(&declared)
        ));
        volume.get_or_insert_default().paths.extend(declared);
    }
    let before = draft.replaces().cloned();
    let Some(mut volume) = volume.filter(|volume| volume.place.is_none()) else {
        if !force && !draft.entry.has_flag(DISPOSABLE) && !draft.is_unchanged() {
            operations.check_drops_no_data(before.as_slice()).await?;
        }
        return Ok(operations.deploy(draft, Trial::WithRelease, force).await?);
    };
    // This checks the paths before anything is made for them.
    let unplaced = with_volume(&front, &request, &draft.entry, volume.clone(), None).await?;
    let added = operations.add_volume(before.as_ref(), &unplaced.entry, volume.paths.clone(), force).await?;
    volume.place = Some(added.place);
    notes.extend(added.note);
    let deployed = match before.zip(added.seed) {
        Some((before, seed)) => {
            let seeded = Seeded { front: front.clone(), request, before, new: draft.entry.clone(), volume, seed };
            Detached::new(seeded.deploy(force)).await?
        }
        None => {
            let draft = with_volume(&front, &request, &draft.entry, volume, None).await?;
            operations.deploy(draft, Trial::WithRelease, force).await?
        }
    };
    Ok(Deployed { notes, ..deployed })
}

/// The deployment of a revision whose new volume gets the files of a container of the revision `before`.
struct Seeded {
    front: Shared,
    request: Request,
    before: Arc<Action>,
    new: Arc<Action>,
    volume: Volume,
    seed: Seed,
}

impl Seeded {
    async fn deploy(self, force: bool) -> Result<Deployed, ApiError> {
        let operations = &self.front.node.operations;
        let draft = match self.draft_of(&self.new).await {
            Ok(draft) => draft,
            Err(error) => {
                operations.cancel_seeding(&self.seed).await;
                return Err(error);
            }
        };
        let cause = match operations.deploy(draft, Trial::WithRelease, force).await {
            Ok(deployed) => return Ok(deployed),
            Err(cause) if operations.cancel_seeding(&self.seed).await => return Err(cause.into()),
            Err(cause) => cause,
        };
        let traces = self.fall_back().await;
        Err(match cause {
            ActionError::TrialFailed { outcome, error, logs } => {
                ActionError::TrialFailed { outcome: format!("{outcome}. {traces}"), error, logs }
            }
            cause => ActionError::Unpublished { cause: Box::new(cause), traces: traces.to_owned() },
        }
        .into())
    }

    /// The container has ended, and its files are in the volume. The revision before must not start with an empty database.
    async fn fall_back(&self) -> &'static str {
        if self.before.runs_image() && self.publish(&self.before).await {
            "The version before has the new volume now, with the files of its container"
        } else if !self.before.runs_image() && self.seed.has_databases && self.publish(&self.new).await {
            "But the database is in the volume now, where the version before would not look. So this one has been published \
             all the same, and the service may be down until you deploy one that works"
        } else {
            "The files of its earlier container are in a volume, which the next deployment with --volume gets"
        }
    }

    /// Returns false if it fails, or if another change has come first.
    async fn publish(&self, entry: &Arc<Action>) -> bool {
        let Ok(draft) = self.draft_of(entry).await else { return false };
        draft.replaces().is_some_and(|present| present.revision == self.before.revision)
            && self.front.node.operations.deploy(draft, Trial::Skipped, true).await.is_ok()
    }

    async fn draft_of(&self, entry: &Arc<Action>) -> Result<Draft, ApiError> {
        with_volume(&self.front, &self.request, entry, self.volume.clone(), Some(&self.seed)).await
    }
}

/// The paths that have to be added to the service's volume.
async fn declared_paths(front: &Shared, draft: &Draft, force: bool) -> Result<Vec<String>, ApiError> {
    let entry = &draft.entry;
    // A stack keeps what the images of its members declare in its one path.
    if !entry.runs_image() || entry.stack().is_some() || !entry.protects_local_data() {
        return Ok(Vec::new());
    }
    let mut declared = front.node.operations.unkept_paths(entry).await?;
    let obstacle = if entry.volume().is_some_and(|volume| volume.place.is_some()) {
        // Those that the present image declares too are local data, if the service uses them.
        if let Some(before) = draft.replaces().filter(|_| !declared.is_empty()) {
            let known = front.node.operations.unkept_paths(before).await.unwrap_or_default();
            declared.retain(|path| !force && !known.contains(path));
        }
        "which its volume lacks, and a volume's paths can't change. Deploy it under another name, and `volume fill` that; or give --force"
    } else if entry.instances().max(entry.min_warm()) > Some(1) {
        "and a service with a volume has one instance. Give --instances 1 and no higher --min-warm; or give --disposable"
    } else {
        return Ok(declared);
    };
    if declared.is_empty() {
        return Ok(declared);
    }
    let why = format!("the image declares {} as a VOLUME, {obstacle}, if those files are no data", shown(&declared));
    Err(OperatorError::Conflict(why).into())
}

/// The next revision, with the code and settings of `entry`.
async fn with_volume(
    front: &Shared,
    request: &Request,
    entry: &Arc<Action>,
    volume: Volume,
    seed: Option<&Seed>,
) -> Result<Draft, ApiError> {
    let settings = entry.service().map(Arc::as_ref).cloned().unwrap_or_default();
    // Files may be named after the host that has written them. That is also why a command whose volume was made without the
    // annotation keeps the name of its host.
    let all_know_host_names = front.node.membership.check_all_know(Feature::HostName).is_ok();
    let host_name = match seed.filter(|seed| seed.has_databases || entry.runs_image()) {
        _ if entry.annotation(HOST_NAME).is_some() => None,
        Some(seed) => seed.host_name.split('.').next().map(as_host_label),
        None => (!entry.runs_image() && all_know_host_names).then(|| as_host_label(&entry.name)),
    };
    let annotations = host_name.map(|name| vec![KeyValue::new(HOST_NAME, Json::of(&name))]);
    let mut change = ActionChange {
        kind: Some(entry.kind),
        restores: Some(entry.clone()),
        service: Some(Service { volume: Some(volume), ..settings }),
        metadata: Metadata { annotations, ..Metadata::default() },
        ..Default::default()
    };
    entities::authorize_action(front, request, &mut change)?;
    Ok(front.node.actions.draft(&entry.namespace, &entry.name, change, None).await?)
}
