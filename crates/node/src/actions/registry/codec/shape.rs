//! The checks of an entry that hold wherever it comes from.

use embermesh_store::StoredEntry;
use embermesh_store::code::is_hash;
use embermesh_types::action::Collection;
use embermesh_types::image;
use embermesh_types::service::Service;
use embermesh_types::text::shortened;

use super::history::code_hashes;
use super::{LIMITS_ENTRY, SCHEDULE_PREFIX, SECRET_PREFIX, SERVICE, bundle_hashes, collection, field, uploaded_image};
use crate::actions::registry::{
    MAX_METADATA_BYTES, MAX_SEQUENCE_ACTIONS, ReferenceError, RegistryError, name_checks, secrets,
};

/// `main` is a name, not a place to keep data.
const MAIN_MAX_BYTES: usize = 1024;

/// Checks that also apply to entries from peers, whose configured limits may differ. They protect this node's fixed
/// bounds and file paths.
pub(crate) fn check_shape(entry: &StoredEntry) -> Result<(), RegistryError> {
    match collection(entry.kind) {
        Collection::Actions => name_checks::check_action(&entry.namespace, &entry.name)?,
        Collection::Packages => name_checks::check_plain("package name", &entry.namespace, &entry.name)?,
        Collection::Triggers => name_checks::check_plain("trigger name", &entry.namespace, &entry.name)?,
        Collection::Rules => name_checks::check_plain("rule name", &entry.namespace, &entry.name)?,
        Collection::Schedules => name_checks::check_plain(
            "schedule name",
            &entry.namespace,
            entry.name.strip_prefix(SCHEDULE_PREFIX).unwrap_or_default(),
        )?,
        Collection::Secrets => {
            secrets::check_names(&entry.namespace, entry.name.strip_prefix(SECRET_PREFIX).unwrap_or_default())?
        }
        Collection::Limits if entry.name == LIMITS_ENTRY => name_checks::check_name("namespace", &entry.namespace)?,
        Collection::Limits => {
            return Err(RegistryError::BadName {
                what: "name of limits",
                name: shortened(&entry.name, 80).into_owned(),
            });
        }
    }
    if entry.components.len() > MAX_SEQUENCE_ACTIONS {
        return Err(ReferenceError::SequenceTooLong.into());
    }
    entry
        .components
        .iter()
        .try_for_each(|component| name_checks::check_action(&component.namespace, &component.name))?;
    entry
        .binding
        .iter()
        .try_for_each(|package| name_checks::check_plain("package name", &package.namespace, &package.name))?;
    if entry.main.len() > MAIN_MAX_BYTES {
        return Err(RegistryError::MainTooLong { bytes: entry.main.len(), limit: MAIN_MAX_BYTES });
    }
    if let Some(hash) = code_hashes(entry).map(str::to_owned).chain(bundle_hashes(entry)).find(|hash| !is_hash(hash)) {
        return Err(RegistryError::BadCodeHash { hash: hash.chars().take(80).collect() });
    }
    if let Some(image) = entry.image.as_deref().filter(|image| !image::is_name(image)) {
        return Err(RegistryError::BadImage { image: image.chars().take(image::MAX_NAME_BYTES).collect() });
    }
    if let Some(image) = uploaded_image(entry).filter(|image| !image::is_id(&image.id)) {
        return Err(RegistryError::BadImageId { id: image.id.chars().take(80).collect() });
    }
    let service = field::<Service>(entry, SERVICE).unwrap_or_default();
    service.check().map_err(RegistryError::BadService)?;
    if service.stack.is_some_and(|stack| stack.has_open_secrets()) {
        return Err(RegistryError::BadService("its stack has secret values: send it to `…/deploy`".to_owned()));
    }
    let metadata = serde_json::to_vec(&(&entry.parameters, &entry.annotations));
    let bytes = metadata.map_or(usize::MAX, |json| json.len());
    if bytes > MAX_METADATA_BYTES {
        return Err(RegistryError::MetadataTooLarge { bytes, limit: MAX_METADATA_BYTES });
    }
    Ok(())
}
