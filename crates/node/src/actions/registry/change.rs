//! What a user asks to change. A field that is `None` keeps its value, or gets its default in a new entity.

use std::sync::Arc;

use embermesh_core::schedule::{Missed, Overlap};
use embermesh_types::action::{Collection, EntryRevision, Further, KeyValue, Kind};
use embermesh_types::bundle::BundleRef;
use embermesh_types::event_api::Timing;
use embermesh_types::name::EntityName;
use embermesh_types::service::Service;
use embermesh_types::stack::Stack;

use super::entity::{Action, CodeRef};

/// Parameters and annotations together, as JSON.
pub const MAX_METADATA_BYTES: usize = 1 << 20;

#[derive(Debug, Clone)]
pub enum Change {
    Action(Box<ActionChange>),
    Package(PackageChange),
    Trigger(Metadata),
    Rule(RuleChange),
    Schedule(Box<ScheduleChange>),
    /// `key` is the API key that sets it.
    Secret {
        value: String,
        key: Option<String>,
    },
    /// A namespace keeps the limits that are not named.
    Limits {
        set: Vec<KeyValue>,
        dropped: Vec<String>,
    },
}

/// What most kinds of changes have in common.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metadata {
    /// Replaces all parameters.
    pub parameters: Option<Vec<KeyValue>>,
    /// Replaces all annotations. Only an action keeps its other ones.
    pub annotations: Option<Vec<KeyValue>>,
    pub publish: Option<bool>,
    /// If `None`, the last number of the version is incremented.
    pub version: Option<String>,
    /// The API key that makes the change.
    pub key: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ActionChange {
    pub metadata: Metadata,
    pub drop_annotations: Vec<String>,
    pub kind: Option<Kind>,
    pub main: Option<String>,
    pub code: Option<CodeRef>,
    /// In the place of `code`.
    pub bundle: Option<BundleRef>,
    /// Only for the kinds `blackbox` and `service`.
    pub image: Option<String>,
    /// The upload of `image`, with Docker's id of it. An `image` without it comes from a registry.
    pub image_bundle: Option<(BundleRef, String)>,
    /// The processor that the upload is built for.
    pub image_arch: Option<String>,
    /// Replaces all settings of a service.
    pub service: Option<Service>,
    /// Only for sequences.
    pub components: Option<Vec<EntityName>>,
    pub borrows: Option<bool>,
    pub limits: LimitsChange,
    /// `instances` and `minWarm`, which `null` removes. Of others a client may only send back what a newer version has stored.
    pub further_limits: Further,
    /// An earlier revision, which takes the place of the current one as the base of the change.
    pub restores: Option<Arc<Action>>,
    /// A revision that does not enter the history if this change replaces it.
    pub supersedes: Option<String>,
    /// Skips the checks of code, labels, domains and secrets, so that any backup can be restored.
    pub is_import: bool,
}

/// Like an action's `Limits`, with every field optional.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitsChange {
    pub memory: Option<u64>,
    pub timeout: Option<u64>,
    pub concurrency: Option<u32>,
    pub logs: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub struct PackageChange {
    pub metadata: Metadata,
    /// Makes the package a binding.
    pub binding: Option<EntityName>,
    pub is_shared: Option<bool>,
    pub borrows: Option<bool>,
}

#[derive(Debug, Clone, Default)]
pub struct RuleChange {
    pub metadata: Metadata,
    /// Trigger and action only change together.
    pub trigger: Option<EntityName>,
    pub action: Option<EntityName>,
    /// `None` disables the rule.
    pub active_for: Option<EntryRevision>,
}

#[derive(Debug, Clone, Default)]
pub struct ScheduleChange {
    pub metadata: Metadata,
    pub target: Option<EntityName>,
    pub timing: Option<Timing>,
    pub missed: Option<Missed>,
    pub catch_up: Option<usize>,
    pub overlap: Option<Overlap>,
    pub is_paused: Option<bool>,
    pub since_ms: Option<u64>,
    /// Makes this revision the schedule's birth, which ends its cursor.
    pub moves: bool,
}

impl Change {
    pub fn collection(&self) -> Collection {
        match self {
            Self::Action(_) => Collection::Actions,
            Self::Package(_) => Collection::Packages,
            Self::Trigger(_) => Collection::Triggers,
            Self::Rule(_) => Collection::Rules,
            Self::Schedule(_) => Collection::Schedules,
            Self::Secret { .. } => Collection::Secrets,
            Self::Limits { .. } => Collection::Limits,
        }
    }

    /// The entities that the registry has to know before it takes the change.
    pub(crate) fn needs(&self) -> &[EntityName] {
        match self {
            Self::Action(action) => action.components.as_deref().unwrap_or_default(),
            Self::Package(package) => package.binding.as_slice(),
            _ => &[],
        }
    }
}

impl ActionChange {
    pub(crate) fn stack(&self) -> Option<&Arc<Stack>> {
        self.service.as_ref()?.stack.as_ref()
    }
}

impl Metadata {
    pub fn annotated(annotations: Vec<KeyValue>) -> Self {
        Self { annotations: Some(annotations), ..Self::default() }
    }
}

impl From<ActionChange> for Change {
    fn from(change: ActionChange) -> Self {
        Self::Action(Box::new(change))
    }
}
