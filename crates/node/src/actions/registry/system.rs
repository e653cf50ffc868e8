//! The built-in packages of `/whisk.system`. They are neither stored nor spread, and a stored package of their name hides them.

use std::sync::{Arc, LazyLock};

use embermesh_types::action::{ActionEntry, EntryRevision, KeyValue, Kind};
use embermesh_types::annotations::FEED;
use embermesh_types::json::Json;
use embermesh_types::marks::SHARED;
use embermesh_types::name::{self, EntityName, SYSTEM};

use super::{ActionChange, ReferenceError, Registry};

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

static ENTRIES: LazyLock<Vec<Arc<ActionEntry>>> =
    LazyLock::new(|| DESCRIPTIONS.into_iter().filter_map(entry).collect());

impl Registry {
    pub(super) fn built_in(&self, namespace: &str) -> impl Iterator<Item = Arc<ActionEntry>> {
        let all: &[_] = if namespace == SYSTEM { &ENTRIES } else { &[] };
        all.iter()
            .filter(|entry| {
                self.get_any(SYSTEM, name::split(&entry.name).0.unwrap_or(&entry.name))
                    .is_none_or(|stored| stored.deleted)
            })
            .cloned()
    }
}

pub(super) fn check_changeable(entry: &ActionEntry) -> Result<(), ReferenceError> {
    match entry.namespace == SYSTEM && entry.revision.counter == 0 {
        true => Err(ReferenceError::BuiltIn(EntityName::new(SYSTEM, &entry.name))),
        false => Ok(()),
    }
}

fn entry((name, description): (&str, &str)) -> Option<Arc<ActionEntry>> {
    let package = name::split(name).0;
    let feed = (package == Some("alarms")).then(|| KeyValue::new(FEED, Json::of(&true)));
    let change = ActionChange {
        kind: Some(package.map_or(Kind::Package, |_| Kind::System)),
        publish: Some(package.is_none()),
        marks: [(SHARED, true.into())].into(),
        annotations: Some(feed.into_iter().chain([KeyValue::new("description", Json::of(description))]).collect()),
        ..ActionChange::default()
    };
    change.apply((SYSTEM, name), None, EntryRevision { counter: 0, node_id: SYSTEM.to_owned() }, 0).ok().map(Arc::new)
}
