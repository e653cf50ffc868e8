//! How entities are stored. All kinds share the form [`StoredEntry`], whose bytes are on disks, on the wire and under
//! signatures. `read` parses it into an entity, and `write` applies a change to it.
//!
//! | entity | its name | `components` | `further` fields | other |
//! | --- | --- | --- | --- | --- |
//! | action | | a sequence's | `arch`, `borrows`, `bundle`, `history`, `image_bundle`, `service` | |
//! | package | | | `shared`, `borrows` | `binding` |
//! | trigger | | | `born` | |
//! | rule | | trigger, action | `active_for` | |
//! | schedule | `.schedule.NAME` | target | `born`, `timing`, `missed`, `catch_up`, `overlap`, `paused`, `since_ms` | |
//! | secret | `.secret.NAME` | | | one parameter, `value` or `sealed` |
//! | limits | `.limits` | | | an annotation for each limit |
//!
//! All may have `origin`, `ancestry` and `signature`. A node keeps the `further` fields that it does not know, even in
//! the revisions that it makes itself.

mod history;
mod read;
mod shape;
pub mod wire;
mod write;

use embermesh_store::{StoredEntry, StoredKind};
use embermesh_types::action::{Collection, KeyValue};
use embermesh_types::bundle::BundleRef;
use embermesh_types::json::Json;
use embermesh_types::service::Service;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use self::read::last_known_action;
pub(super) use self::shape::check_shape;
pub(super) use self::write::{changed, published, relocated, tombstone};
use super::entity::{Head, Schedule, Secret};

// No action or package can have such names.
pub const LIMITS_ENTRY: &str = ".limits";
const SCHEDULE_PREFIX: &str = ".schedule.";
const SECRET_PREFIX: &str = ".secret.";

/// It names the code too, since a stored entry may have kept the field when that was replaced.
const ARCH: &str = "arch";
/// The API key and the node of the trial. It names its revision, for the same reason.
const ORIGIN: &str = "origin";
/// A package with `publish` and without this field is not shared.
const SHARED: &str = "shared";
const BORROWS: &str = "borrows";
const SERVICE: &str = "service";
const BUNDLE: &str = "bundle";
const IMAGE_BUNDLE: &str = "image_bundle";
const BORN: &str = "born";
const ACTIVE_FOR: &str = "active_for";
const TIMING: &str = "timing";
const MISSED: &str = "missed";
const CATCH_UP: &str = "catch_up";
const OVERLAP: &str = "overlap";
const PAUSED: &str = "paused";
const SINCE: &str = "since_ms";

#[derive(Serialize, Deserialize)]
struct UploadedImage {
    /// A stored entry may have kept the field when its image was replaced.
    name: String,
    id: String,
    bundle: BundleRef,
    arch: Option<String>,
}

/// The form of a secret's value.
#[derive(Debug, Clone, Copy)]
pub(super) enum SecretForm {
    Plain,
    /// Only on the disk of a secured node.
    Sealed,
}

impl Schedule {
    /// Its name in the registry, by which a schedule may be called like its action.
    pub(crate) fn entry_name(name: &str) -> String {
        [SCHEDULE_PREFIX, name].concat()
    }
}

impl Secret {
    /// Its name in the registry.
    pub(crate) fn entry_name(name: &str) -> String {
        [SECRET_PREFIX, name].concat()
    }
}

impl Head {
    /// Its name as users write it.
    pub fn shown_name(&self) -> &str {
        shown(&self.name)
    }
}

impl SecretForm {
    pub(super) fn read(self, entry: &StoredEntry) -> Option<String> {
        entry.parameters.first().filter(|only| only.key == self.key())?.value.text()
    }

    pub(super) fn write(self, entry: &StoredEntry, value: &str) -> StoredEntry {
        StoredEntry { parameters: [KeyValue::new(self.key(), Json::of(value))].into(), ..entry.clone() }
    }

    fn key(self) -> &'static str {
        match self {
            Self::Plain => "value",
            Self::Sealed => "sealed",
        }
    }
}

pub(super) fn shown(name: &str) -> &str {
    name.strip_prefix(SCHEDULE_PREFIX).or_else(|| name.strip_prefix(SECRET_PREFIX)).unwrap_or(name)
}

/// One of the `further` fields.
pub(super) fn field<'a, T: Deserialize<'a>>(entry: &'a StoredEntry, name: &str) -> Option<T> {
    T::deserialize(entry.further.get(name)?).ok()
}

/// `None` removes the field.
pub(super) fn set_field(entry: &mut StoredEntry, name: &str, value: impl Serialize) {
    match json!(value) {
        Value::Null => entry.further.remove(name),
        value => entry.further.insert(name.to_owned(), value),
    };
}

/// A stored entry may have kept the field when it got other code.
fn bundle(entry: &StoredEntry) -> Option<BundleRef> {
    field(entry, BUNDLE).filter(|_| entry.code_hash.is_none())
}

fn uploaded_image(entry: &StoredEntry) -> Option<UploadedImage> {
    field(entry, IMAGE_BUNDLE).filter(|image: &UploadedImage| entry.image.as_ref() == Some(&image.name))
}

fn bundle_hashes(entry: &StoredEntry) -> impl Iterator<Item = String> {
    let stack = field::<Service>(entry, SERVICE).and_then(|service| service.stack);
    let of_stack = Vec::from_iter(stack.iter().flat_map(|stack| stack.bundles()).cloned());
    let own = bundle(entry).into_iter().chain(uploaded_image(entry).map(|image| image.bundle));
    own.chain(of_stack).map(|bundle| bundle.hash)
}

fn collection(kind: StoredKind) -> Collection {
    match kind {
        StoredKind::Action(_) => Collection::Actions,
        StoredKind::Package => Collection::Packages,
        StoredKind::Limits => Collection::Limits,
        StoredKind::Secret => Collection::Secrets,
        StoredKind::Trigger => Collection::Triggers,
        StoredKind::Rule => Collection::Rules,
        StoredKind::Schedule => Collection::Schedules,
    }
}

#[cfg(test)]
mod tests;
