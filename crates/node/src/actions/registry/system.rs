//! The built-in packages of `/whisk.system`. They are neither stored nor spread, and a stored package of their name hides them.

use std::sync::LazyLock;

use embermesh_types::action::{EntryRevision, KeyValue, Kind};
use embermesh_types::annotations::FEED;
use embermesh_types::json::Json;
use embermesh_types::name::{self, EntityName, SYSTEM};

use super::entity::{Entity, Head};
use super::{ActionChange, Change, Metadata, PackageChange, ReferenceError, Registry, codec};

const DESCRIPTIONS: [(&str, &str); 14] = [
    ("alarms", "Feeds that fire triggers by the clock"),
    ("alarms/alarm", "Fires at the times of `cron`"),
    ("alarms/interval", "Fires every `minutes`"),
    ("alarms/once", "Fires at `date`"),
    ("utils", "Small actions for sequences"),
    ("utils/cat", "Joins `lines` into `payload`"),
    ("utils/date", "Returns the time"),
    ("utils/echo", "Returns its parameters"),
    ("utils/head", "Returns the first `num` of `lines`"),
    ("utils/hosturl", "Returns the URL of the action or trigger `path`"),
    ("utils/namespace", "Returns the caller's namespace"),
    ("utils/smash", "Nests its parameters under the value of `$fieldName`"),
    ("utils/sort", "Sorts `lines` as text"),
    ("utils/split", "Splits `payload` at `separator` into `lines`"),
];

static ENTRIES: LazyLock<Vec<Entity>> = LazyLock::new(|| DESCRIPTIONS.into_iter().filter_map(entry).collect());

impl Registry {
    pub(super) fn built_in(&self, namespace: &str) -> impl Iterator<Item = Entity> {
        let all: &[_] = if namespace == SYSTEM { &ENTRIES } else { &[] };
        all.iter()
            .filter(|entry| {
                self.get_any(SYSTEM, name::split(&entry.name).0.unwrap_or(&entry.name))
                    .is_none_or(|stored| stored.is_deleted())
            })
            .cloned()
    }
}

pub(super) fn check_changeable(entry: &Head) -> Result<(), ReferenceError> {
    match entry.namespace == SYSTEM && entry.revision.counter == 0 {
        true => Err(ReferenceError::BuiltIn(EntityName::new(SYSTEM, &entry.name))),
        false => Ok(()),
    }
}

fn entry((name, description): (&str, &str)) -> Option<Entity> {
    let package = name::split(name).0;
    let feed = (package == Some("alarms")).then(|| KeyValue::new(FEED, Json::of(&true)));
    let annotations = feed.into_iter().chain([KeyValue::new("description", Json::of(description))]).collect();
    let metadata = Metadata { publish: Some(package.is_none()), ..Metadata::annotated(annotations) };
    let change = match package {
        Some(_) => ActionChange { metadata, kind: Some(Kind::System), ..ActionChange::default() }.into(),
        None => Change::Package(PackageChange { metadata, is_shared: Some(true), ..PackageChange::default() }),
    };
    let revision = EntryRevision { counter: 0, node_id: SYSTEM.to_owned() };
    codec::changed(change, (SYSTEM, name), None, revision, 0).ok()?.try_into().ok()
}
