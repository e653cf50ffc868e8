//! What users register, as the rest of the node reads it. `codec` makes these types from stored entries.

mod action;
mod revisions;

use std::collections::BTreeMap;
use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;

use embermesh_core::quota;
use embermesh_core::schedule::Policy;
use embermesh_store::StoredEntry;
use embermesh_types::action::{Collection, EntryRevision, KeyValue};
use embermesh_types::event_api::Timing;
use embermesh_types::json::Json;
use embermesh_types::name::EntityName;
use embermesh_types::volume::Volume;

pub use self::action::{Action, CodeRef, Exec, Program};
use super::{ReferenceError, RegistryError};

/// One revision of an entity. Clones share it.
#[derive(Debug, Clone, PartialEq)]
pub enum Entity {
    Action(Arc<Action>),
    Package(Arc<Package>),
    Trigger(Arc<Trigger>),
    Rule(Arc<Rule>),
    Schedule(Arc<Schedule>),
    Secret(Arc<Secret>),
    Limits(Arc<NamespaceLimits>),
    /// A tombstone, which keeps older revisions from coming back.
    Deleted(Arc<Head>),
}

/// What all entities have. Each type dereferences to it.
#[derive(Debug, Clone, PartialEq)]
pub struct Head {
    pub collection: Collection,
    pub namespace: String,
    /// Its name in the registry, which all collections share. `package/action` for an action in a package.
    pub name: String,
    pub revision: EntryRevision,
    /// The version that users see.
    pub version: String,
    pub publish: bool,
    pub parameters: Arc<[KeyValue]>,
    pub annotations: Arc<[KeyValue]>,
    /// Unix time.
    pub updated_ms: u64,
    /// The API key that made this revision.
    pub key: Option<String>,
    pub(super) volume: Option<Box<Volume>>,
    /// What it was read from. That is passed on unchanged, since its author has signed it.
    pub(super) stored: Arc<StoredEntry>,
}

/// A package or a binding.
#[derive(Debug, Clone, PartialEq)]
pub struct Package {
    pub head: Head,
    /// The package that a binding refers to.
    pub binding: Option<EntityName>,
    /// Whether other namespaces may use it.
    pub is_shared: bool,
    /// The binding holds only as long as its package is shared.
    pub borrows: bool,
}

#[derive(Debug, PartialEq)]
pub struct Trigger {
    pub head: Head,
    /// The revision that created it.
    pub born: EntryRevision,
}

#[derive(Debug, PartialEq)]
pub struct Rule {
    pub head: Head,
    pub trigger: EntityName,
    pub action: EntityName,
    /// The birth of the trigger for which it was enabled. So a trigger that is made again has no active rules.
    pub active_for: Option<EntryRevision>,
}

#[derive(Debug, PartialEq)]
pub struct Schedule {
    pub head: Head,
    /// An action or a trigger.
    pub target: EntityName,
    pub timing: Timing,
    pub policy: Policy,
    pub is_paused: bool,
    /// When its timing was set, or it was last paused, resumed or moved.
    pub since_ms: u64,
    /// The revision that created or last moved it.
    pub born: EntryRevision,
}

#[derive(Debug, PartialEq)]
pub struct Secret {
    pub head: Head,
    /// `None` until a stored one is decrypted.
    pub value: Option<String>,
}

#[derive(Debug, PartialEq)]
pub struct NamespaceLimits {
    pub head: Head,
    /// As the operator wrote them.
    pub set: BTreeMap<String, Json>,
    pub limits: quota::Limits,
    /// In which its services may have hosts.
    pub domains: Option<Vec<String>>,
    /// Those that its services may publish.
    pub ports: Vec<RangeInclusive<u16>>,
}

/// The type of one collection's entities.
pub trait Collected: Deref<Target = Head> + Send + Sync + Sized + 'static {
    const COLLECTION: Collection;

    fn of(entity: &Entity) -> Option<&Arc<Self>>;
}

macro_rules! collections {
    ($($collection:ident: $variant:ident($type:ty)),*) => {
        impl Deref for Entity {
            type Target = Head;

            fn deref(&self) -> &Head {
                match self {
                    $(Self::$variant(entity) => entity,)*
                    Self::Deleted(head) => head,
                }
            }
        }
        $(
            impl Deref for $type {
                type Target = Head;

                fn deref(&self) -> &Head {
                    &self.head
                }
            }

            impl Collected for $type {
                const COLLECTION: Collection = Collection::$collection;

                fn of(entity: &Entity) -> Option<&Arc<Self>> {
                    if let Entity::$variant(entity) = entity { Some(entity) } else { None }
                }
            }
        )*
    };
}

collections! {
    Actions: Action(Action),
    Packages: Package(Package),
    Triggers: Trigger(Trigger),
    Rules: Rule(Rule),
    Schedules: Schedule(Schedule),
    Secrets: Secret(Secret),
    Limits: Limits(NamespaceLimits)
}

impl Entity {
    pub fn is_deleted(&self) -> bool {
        matches!(self, Self::Deleted(_))
    }

    /// Fails for a tombstone, and for an entity of another collection.
    pub fn typed<T: Collected>(&self) -> Result<Arc<T>, RegistryError> {
        T::of(self).cloned().ok_or_else(|| match self {
            Self::Deleted(_) => RegistryError::not_found(T::COLLECTION, &self.namespace, &self.name),
            _ => ReferenceError::OtherCollection(self.full_name()).into(),
        })
    }
}

impl Head {
    pub fn full_name(&self) -> EntityName {
        EntityName::new(&self.namespace, &self.name)
    }

    /// The volume of a service. Its tombstone still names it.
    pub(crate) fn volume(&self) -> Option<Volume> {
        self.volume.as_deref().cloned()
    }

    pub fn annotation(&self, key: &str) -> Option<&Json> {
        self.annotations.iter().find(|annotation| annotation.key == key).map(|annotation| &annotation.value)
    }
}

impl Package {
    /// Only its owner can use a binding.
    pub fn is_published(&self) -> bool {
        self.publish && self.binding.is_none()
    }
}

impl Rule {
    pub fn is_active_for(&self, trigger: &Trigger) -> bool {
        self.active_for.as_ref() == Some(&trigger.born)
    }
}
