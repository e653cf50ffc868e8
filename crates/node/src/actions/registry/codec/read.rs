//! Parses a stored entry into its entity.

use std::collections::BTreeMap;
use std::sync::Arc;

use embermesh_core::quota;
use embermesh_core::schedule::{MOST_TICKS, Policy};
use embermesh_store::{StoredEntry, StoredKind};
use embermesh_types::action::{EntryRevision, Kind};
use embermesh_types::labels;
use embermesh_types::name::EntityName;
use embermesh_types::ports;
use embermesh_types::service::{self, Service};
use embermesh_types::tenant_api::{DOMAINS, PORTS, REQUIRE};

use super::{
    ACTIVE_FOR, ARCH, BORN, BORROWS, CATCH_UP, MISSED, ORIGIN, OVERLAP, PAUSED, SERVICE, SHARED, SINCE, SecretForm,
    TIMING, bundle, collection, field, uploaded_image,
};
use crate::actions::registry::RegistryError;
use crate::actions::registry::entity::{
    Action, CodeRef, Entity, Exec, Head, NamespaceLimits, Package, Program, Rule, Schedule, Secret, Trigger,
};

const USUAL_CATCH_UP: usize = 10;

impl TryFrom<StoredEntry> for Entity {
    type Error = RegistryError;

    fn try_from(entry: StoredEntry) -> Result<Self, RegistryError> {
        let entry = &Arc::new(entry);
        let head = head(entry);
        Ok(match (entry.kind, &entry.components[..]) {
            _ if entry.deleted => Self::Deleted(Arc::new(head)),
            (StoredKind::Action(kind), _) => Self::Action(Arc::new(action(head, kind))),
            (StoredKind::Package, _) => Self::Package(Arc::new(Package {
                head,
                binding: entry.binding.clone(),
                is_shared: entry.publish && entry.binding.is_none() && is_set(entry, SHARED),
                borrows: is_set(entry, BORROWS),
            })),
            (StoredKind::Trigger, _) => Self::Trigger(Arc::new(Trigger { head, born: born(entry) })),
            (StoredKind::Rule, [trigger, action, ..]) => Self::Rule(Arc::new(Rule {
                head,
                trigger: trigger.clone(),
                action: action.clone(),
                active_for: field(entry, ACTIVE_FOR),
            })),
            (StoredKind::Schedule, [target, ..]) => Self::Schedule(Arc::new(schedule(head, target.clone()))),
            // Such an entry comes from a change whose base was deleted meanwhile.
            (StoredKind::Rule | StoredKind::Schedule, _) => {
                return Err(RegistryError::not_found(head.collection, &head.namespace, &head.name));
            }
            (StoredKind::Secret, _) => Self::Secret(Arc::new(Secret {
                head: Head { parameters: Arc::default(), ..head },
                value: SecretForm::Plain.read(entry),
            })),
            (StoredKind::Limits, _) => Self::Limits(Arc::new(limits(head))),
        })
    }
}

/// The action, or what its tombstone still knows of it: enough for the record of a call.
pub(crate) fn last_known_action(entity: &Entity) -> Option<Arc<Action>> {
    match (entity, entity.stored.kind) {
        (Entity::Action(action), _) => Some(action.clone()),
        (Entity::Deleted(head), StoredKind::Action(kind)) => Some(Arc::new(action(Head::clone(head), kind))),
        _ => None,
    }
}

fn head(entry: &Arc<StoredEntry>) -> Head {
    Head {
        collection: collection(entry.kind),
        namespace: entry.namespace.clone(),
        name: entry.name.clone(),
        revision: entry.revision.clone(),
        version: entry.version.clone(),
        publish: entry.publish,
        parameters: entry.parameters.clone(),
        annotations: entry.annotations.clone(),
        updated_ms: entry.updated_ms,
        key: origin(entry, "key"),
        volume: field::<Service>(entry, SERVICE).and_then(|service| service.volume).map(Box::new),
        stored: entry.clone(),
    }
}

fn action(head: Head, kind: Kind) -> Action {
    let entry = &head.stored;
    let code = entry.code_hash.as_ref().map(|hash| CodeRef {
        hash: hash.clone(),
        bytes: entry.code_bytes,
        archive: entry.archive,
        arch: entry.further.get(ARCH).and_then(|arch| arch[hash].as_str()).map(str::to_owned),
    });
    let service = (kind == Kind::Service).then(|| Arc::new(field::<Service>(entry, SERVICE).unwrap_or_default()));
    let exec = match Program::runtime_of(kind, service.as_deref()) {
        Some(runtime) => {
            let (image_bundle, image_id) = uploaded_image(entry).map(|image| (image.bundle, image.id)).unzip();
            let image_arch = uploaded_image(entry).and_then(|image| image.arch);
            let (main, image, bundle) = (entry.main.clone(), entry.image.clone(), bundle(entry));
            Exec::Container(Program { runtime, main, image, code, bundle, image_bundle, image_id, image_arch, service })
        }
        None if kind == Kind::Sequence => Exec::Sequence(entry.components.clone()),
        None => Exec::System,
    };
    Action {
        kind,
        exec,
        limits: entry.limits.clone(),
        borrows: is_set(entry, BORROWS),
        tried_on: origin(entry, "tried_on"),
        head,
    }
}

fn schedule(head: Head, target: EntityName) -> Schedule {
    let entry = &head.stored;
    Schedule {
        target,
        timing: field(entry, TIMING).unwrap_or_default(),
        policy: Policy {
            missed: field(entry, MISSED).unwrap_or_default(),
            catch_up: field(entry, CATCH_UP).unwrap_or(USUAL_CATCH_UP).min(MOST_TICKS),
            overlap: field(entry, OVERLAP).unwrap_or_default(),
        },
        is_paused: is_set(entry, PAUSED),
        since_ms: field(entry, SINCE).unwrap_or(entry.updated_ms),
        born: born(entry),
        head,
    }
}

fn limits(head: Head) -> NamespaceLimits {
    let set = BTreeMap::from_iter(head.annotations.iter().map(|limit| (limit.key.clone(), limit.value.clone())));
    let limits = quota::Limits {
        numbers: set.iter().filter_map(|(name, value)| Some((name.clone(), value.read()?))).collect(),
        require: set.get(REQUIRE).and_then(|value| labels::wanted(value).ok()).unwrap_or_default(),
    };
    let domains = set.get(DOMAINS).map(|value| service::domains(value).unwrap_or_default());
    let ports = set.get(PORTS).and_then(|value| ports::ranges(value).ok()).unwrap_or_default();
    NamespaceLimits { head: Head { annotations: Arc::default(), ..head }, set, limits, domains, ports }
}

fn born(entry: &StoredEntry) -> EntryRevision {
    field(entry, BORN).unwrap_or_else(|| entry.revision.clone())
}

fn origin(entry: &StoredEntry, part: &str) -> Option<String> {
    let origin =
        entry.further.get(ORIGIN).filter(|origin| origin["revision"].as_str() == Some(&entry.revision.to_string()))?;
    origin[part].as_str().map(str::to_owned)
}

fn is_set(entry: &StoredEntry, flag: &str) -> bool {
    field(entry, flag) == Some(true)
}
