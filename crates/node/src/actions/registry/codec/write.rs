//! Makes the stored entry of an entity's next revision.

use std::sync::Arc;

use embermesh_store::{StoredEntry, StoredKind};
use embermesh_types::action::{EntryRevision, Further, Kind, Limits};
use embermesh_types::service::Service;
use embermesh_types::text::shortened;
use embermesh_types::volume::{Place, Volume};
use serde::Serialize;
use serde_json::json;

use super::history::{succeed, without_history};
use super::{
    ACTIVE_FOR, ARCH, BORN, BORROWS, BUNDLE, CATCH_UP, IMAGE_BUNDLE, MISSED, ORIGIN, OVERLAP, PAUSED, SERVICE, SHARED,
    SINCE, SecretForm, TIMING, UploadedImage, field, set_field,
};
use crate::actions::registry::change::{ActionChange, Change, Metadata, PackageChange, RuleChange, ScheduleChange};
use crate::actions::registry::entity::{CodeRef, Head};
use crate::actions::registry::{RegistryError, annotation_checks};

/// `live` is the entity that the change replaces, which is of its collection.
pub(crate) fn changed(
    change: Change,
    names: (&str, &str),
    live: Option<&Head>,
    revision: EntryRevision,
    now_ms: u64,
) -> Result<StoredEntry, RegistryError> {
    let (kind, restored) = match &change {
        Change::Action(action) => (action.kind.map(StoredKind::Action), action.restores.as_ref()),
        Change::Package(_) => (Some(StoredKind::Package), None),
        Change::Trigger(_) => (Some(StoredKind::Trigger), None),
        Change::Rule(_) => (Some(StoredKind::Rule), None),
        Change::Schedule(_) => (Some(StoredKind::Schedule), None),
        Change::Secret { .. } => (Some(StoredKind::Secret), None),
        Change::Limits { .. } => (Some(StoredKind::Limits), None),
    };
    let mut entry = match restored.map(|earlier| &earlier.head).or(live) {
        Some(base) => StoredEntry { revision, ..without_history(&base.stored) },
        None => blank(kind.ok_or(RegistryError::KindMissing)?, revision),
    };
    (entry.namespace, entry.name, entry.updated_ms) = (names.0.to_owned(), names.1.to_owned(), now_ms);
    entry.version = next_version(live.map_or("", |live| &live.version));
    match change {
        Change::Action(change) => action(&mut entry, *change, live)?,
        Change::Package(change) => package(&mut entry, change)?,
        Change::Trigger(change) => {
            note_birth(&mut entry);
            metadata(&mut entry, change)?;
        }
        Change::Rule(change) => rule(&mut entry, change)?,
        Change::Schedule(change) => schedule(&mut entry, *change)?,
        Change::Secret { value, key } => {
            entry = SecretForm::Plain.write(&entry, &value);
            set_origin(&mut entry, key.as_deref(), None);
        }
        Change::Limits { set, dropped } => {
            entry.annotations = annotation_checks::updated(&entry.annotations, set, &dropped)?.into();
        }
    }
    Ok(entry)
}

/// A draft after its trial.
pub(crate) fn published(draft: &Head, tried_on: Option<&str>, now_ms: u64) -> StoredEntry {
    let mut entry = StoredEntry { updated_ms: now_ms, ..StoredEntry::clone(&draft.stored) };
    set_origin(&mut entry, draft.key.as_deref(), tried_on);
    entry
}

/// The same version of a service, with its volume at another place.
pub(crate) fn relocated(live: &Head, place: Place, revision: EntryRevision) -> StoredEntry {
    let mut entry = StoredEntry { revision, ..StoredEntry::clone(&live.stored) };
    let mut service: Service = field(&entry, SERVICE).unwrap_or_default();
    service.volume.get_or_insert_default().place = Some(place);
    set_field(&mut entry, SERVICE, service);
    set_origin(&mut entry, live.key.as_deref(), None);
    entry
}

pub(crate) fn tombstone(last: &Head, revision: EntryRevision, now_ms: u64) -> StoredEntry {
    let StoredEntry { namespace, name, version, kind, publish, limits, further, .. } = without_history(&last.stored);
    // The stored form of a deleted service has no kind of its own.
    let kind = if kind == StoredKind::Action(Kind::Service) { StoredKind::Action(Kind::Blackbox) } else { kind };
    StoredEntry {
        namespace,
        name,
        deleted: true,
        version,
        publish,
        limits,
        updated_ms: now_ms,
        further,
        ..blank(kind, revision)
    }
}

fn blank(kind: StoredKind, revision: EntryRevision) -> StoredEntry {
    StoredEntry {
        namespace: String::new(),
        name: String::new(),
        revision,
        deleted: false,
        version: String::new(),
        kind,
        main: String::new(),
        image: None,
        code_hash: None,
        code_bytes: 0,
        archive: false,
        components: Vec::new(),
        binding: None,
        publish: false,
        limits: Limits::default(),
        parameters: Arc::default(),
        annotations: Arc::default(),
        updated_ms: 0,
        further: Further::new(),
    }
}

fn action(entry: &mut StoredEntry, mut change: ActionChange, live: Option<&Head>) -> Result<(), RegistryError> {
    let StoredKind::Action(old_kind) = entry.kind else { return Err(RegistryError::KindMissing) };
    let (kind, set) = (change.kind.unwrap_or(old_kind), change.metadata.annotations.take().unwrap_or_default());
    entry.kind = StoredKind::Action(kind);

    if change.limits.concurrency.is_none() && kind.has_containers() {
        change.limits.concurrency = annotation_checks::concurrency_of(&set)?;
    }
    update(&mut entry.limits.memory, change.limits.memory);
    update(&mut entry.limits.timeout, change.limits.timeout);
    update(&mut entry.limits.concurrency, change.limits.concurrency);
    update(&mut entry.limits.logs, change.limits.logs);
    let asked_instances = change.further_limits.get(Limits::INSTANCES).and_then(|most| most.as_u64());
    entry.limits.further = further_limits(entry.limits.further.clone(), change.further_limits)?;

    // New code or a new kind resets `main` to the default, unless the change sets it.
    let has_new_code = change.code.is_some() || change.bundle.is_some();
    update(&mut entry.main, change.main.or((kind != old_kind || has_new_code).then(String::new)));
    let service = service(entry, kind, change.service, live)?;
    let serves_image = service.as_ref().is_some_and(|service| service.run.is_none());
    let is_stack = service.is_some_and(|service| service.stack.is_some());
    if asked_instances.is_some() && asked_instances != entry.limits.instances() {
        return Err(RegistryError::BadService("with a volume it has one instance: leave --instances out".to_owned()));
    }
    if change.image.is_some() || is_stack || !(kind == Kind::Blackbox || serves_image) {
        let (uploaded, arch) = (change.image.clone().zip(change.image_bundle), change.image_arch);
        set_field(entry, IMAGE_BUNDLE, uploaded.map(|(name, (bundle, id))| UploadedImage { name, id, bundle, arch }));
        entry.image = change.image;
    }
    if kind == Kind::Builtin
        || !kind.has_containers()
        || serves_image && change.bundle.is_none() && change.code.as_ref().is_none_or(|code| code.bytes == 0)
    {
        // These have no code, so what is left from an earlier kind is dropped.
        (entry.code_hash, entry.code_bytes, entry.archive) = (None, 0, false);
        entry.further.remove(BUNDLE);
    } else if let Some(bundle) = change.bundle {
        (entry.code_hash, entry.code_bytes, entry.archive) = (None, 0, false);
        set_field(entry, BUNDLE, bundle);
    } else if let Some(CodeRef { hash, bytes, archive, arch }) = change.code {
        set_field(entry, ARCH, arch.map(|label| json!({ &hash: label })));
        (entry.code_hash, entry.code_bytes, entry.archive) = (Some(hash), bytes, archive);
        entry.further.remove(BUNDLE);
    }
    // As in OpenWhisk, a sequence has components in the place of parameters.
    match kind {
        Kind::Sequence => change.metadata.parameters = Some(Vec::new()),
        _ => change.components = Some(Vec::new()),
    }
    update(&mut entry.components, change.components);
    update_flag(entry, BORROWS, change.borrows);

    set.iter().try_for_each(|annotation| annotation_checks::check_supported(kind, annotation))?;
    if kind == Kind::Service && !change.is_import {
        set.iter().filter(|new| !entry.annotations.contains(new)).try_for_each(annotation_checks::check_for_service)?;
    }
    entry.annotations = annotation_checks::updated(&entry.annotations, set, &change.drop_annotations)?.into();
    if let Some(live) = live {
        succeed(entry, &live.stored, change.supersedes.as_deref());
    }
    metadata(entry, change.metadata)
}

/// Returns the settings that the entry has now, if it is a service.
fn service(
    entry: &mut StoredEntry,
    kind: Kind,
    given: Option<Service>,
    live: Option<&Head>,
) -> Result<Option<Service>, RegistryError> {
    if kind == Kind::Service {
        let asked = given.as_ref().and_then(|service| service.volume.clone());
        update_field(entry, SERVICE, given);
        keep_volume(entry, asked, live.filter(|live| live.stored.kind == entry.kind).and_then(Head::volume))?;
        return Ok(Some(field(entry, SERVICE).unwrap_or_default()));
    }
    entry.further.remove(SERVICE);
    given.map_or(Ok(None), |_| Err(RegistryError::BadService(format!("its kind is {kind}: give the kind `service`"))))
}

/// No change but a deletion parts a service from its volume, not even a rollback. Only its size and the loss that it accepts may change.
fn keep_volume(entry: &mut StoredEntry, asked: Option<Volume>, present: Option<Volume>) -> Result<(), RegistryError> {
    let mut service: Service = field(entry, SERVICE).unwrap_or_default();
    if let Some(mut present) = present.filter(|volume| volume.place.is_some()) {
        if let Some(asked) = asked {
            // The volume may also have paths that the image has declared.
            let has_all = asked.paths.iter().all(|path| present.paths.contains(path));
            if !has_all || asked.paths.is_empty() != present.paths.is_empty() {
                return Err(RegistryError::BadService(
                    "the paths of its volume can't change: leave --volume out, or deploy it under another name"
                        .to_owned(),
                ));
            }
            present.size_mb = asked.size_mb;
            present.accepted_loss_ms = asked.accepted_loss_ms;
        }
        service.volume = Some(present);
        set_field(entry, SERVICE, &service);
    }
    if service.volume.is_some() {
        entry.limits.further.insert(Limits::INSTANCES.to_owned(), 1.into());
    }
    Ok(())
}

fn package(entry: &mut StoredEntry, change: PackageChange) -> Result<(), RegistryError> {
    update(&mut entry.binding, change.binding.map(Some));
    update_flag(entry, SHARED, change.is_shared);
    update_flag(entry, BORROWS, change.borrows);
    metadata(entry, change.metadata)
}

fn rule(entry: &mut StoredEntry, change: RuleChange) -> Result<(), RegistryError> {
    update(&mut entry.components, change.trigger.zip(change.action).map(|(trigger, action)| vec![trigger, action]));
    set_field(entry, ACTIVE_FOR, change.active_for);
    metadata(entry, change.metadata)
}

fn schedule(entry: &mut StoredEntry, change: ScheduleChange) -> Result<(), RegistryError> {
    update(&mut entry.components, change.target.map(|target| vec![target]));
    update_field(entry, TIMING, change.timing);
    update_field(entry, MISSED, change.missed);
    update_field(entry, CATCH_UP, change.catch_up);
    update_field(entry, OVERLAP, change.overlap);
    update_field(entry, PAUSED, change.is_paused);
    update_field(entry, SINCE, change.since_ms);
    if change.moves {
        entry.further.remove(BORN);
    }
    note_birth(entry);
    metadata(entry, change.metadata)
}

fn metadata(entry: &mut StoredEntry, change: Metadata) -> Result<(), RegistryError> {
    update(&mut entry.parameters, change.parameters.map(Arc::from));
    update(&mut entry.annotations, change.annotations.map(Arc::from));
    update(&mut entry.publish, change.publish);
    update(&mut entry.version, change.version.as_deref().map(checked_version).transpose()?);
    set_origin(entry, change.key.as_deref(), None);
    Ok(())
}

fn note_birth(entry: &mut StoredEntry) {
    entry.further.entry(BORN.to_owned()).or_insert_with(|| json!(entry.revision));
}

fn set_origin(entry: &mut StoredEntry, key: Option<&str>, tried_on: Option<&str>) {
    let origin = json!({"revision": entry.revision.to_string(), "key": key, "tried_on": tried_on});
    set_field(entry, ORIGIN, key.or(tried_on).and(Some(origin)));
}

fn update<T>(place: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *place = given;
    }
}

fn update_field(entry: &mut StoredEntry, name: &str, given: Option<impl Serialize>) {
    if let Some(given) = given {
        set_field(entry, name, given);
    }
}

/// A flag that is off is left out.
fn update_flag(entry: &mut StoredEntry, name: &str, given: Option<bool>) {
    update_field(entry, name, given.map(|is_on| is_on.then_some(true)));
}

fn further_limits(mut limits: Further, asked: Further) -> Result<Further, RegistryError> {
    for (name, value) in asked {
        match (name.as_str(), value.as_u64()) {
            (Limits::INSTANCES | Limits::MIN_WARM, _) if value.is_null() => drop(limits.remove(&name)),
            (Limits::MIN_WARM, Some(0)) => drop(limits.remove(&name)),
            (Limits::INSTANCES, Some(1..)) | (Limits::MIN_WARM, Some(_)) => drop(limits.insert(name, value)),
            (Limits::INSTANCES | Limits::MIN_WARM, _) => {
                let why =
                    format!("{} is no whole number from 1; null removes the limit", shortened(&value.to_string(), 80));
                return Err(RegistryError::BadLimit { name, why });
            }
            _ if value.is_null() || limits.get(&name) == Some(&value) => {}
            _ => return Err(RegistryError::UnsupportedLimit { name: name.chars().take(80).collect() }),
        }
    }
    Ok(limits)
}

/// Accepts one to three numbers and pads them to three, because wskdeploy manifests often say `1.0`.
fn checked_version(version: &str) -> Result<String, RegistryError> {
    match version.splitn(3, '.').map(str::parse).collect::<Result<Vec<u32>, _>>().as_deref() {
        Ok([major]) => Ok(format!("{major}.0.0")),
        Ok([major, minor]) => Ok(format!("{major}.{minor}.0")),
        Ok([major, minor, patch]) => Ok(format!("{major}.{minor}.{patch}")),
        _ => Err(RegistryError::BadVersion { version: version.chars().take(80).collect() }),
    }
}

/// Turns `0.0.1` into `0.0.2`. No version, or a malformed one from a peer, is followed by `0.0.1`.
fn next_version(version: &str) -> String {
    let raised = version.rsplit_once('.').and_then(|(rest, patch)| {
        let patch: u64 = patch.parse().ok()?;
        Some(format!("{rest}.{}", patch.checked_add(1)?))
    });
    raised.unwrap_or_else(|| "0.0.1".to_owned())
}
