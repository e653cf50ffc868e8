//! An entry carries its earlier revisions and its origin among its `further` fields. So they are stored, signed and
//! spread with it, also by older nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::action::{ActionEntry, KeyValue};
use crate::deploy_api::RevisionView;

const HISTORY: &str = "history";
/// It names its revision, since an older node passes it on to the next one.
const ORIGIN: &str = "origin";
const MOST_REVISIONS: usize = 10;
/// Keeps an entry with large parameters within one message.
const MOST_BYTES: usize = 2 << 20;

impl ActionEntry {
    /// This revision and the earlier ones, newest first.
    pub fn revisions(&self) -> impl Iterator<Item = ActionEntry> {
        let earlier = self.history().iter().filter_map(|kept| serde_json::from_str(kept["entry"].as_str()?).ok());
        [self.without_history()].into_iter().chain(earlier)
    }

    /// The hashes of the code of all its revisions.
    pub fn code_hashes(&self) -> impl Iterator<Item = &str> {
        self.code_hash.as_deref().into_iter().chain(self.history().iter().filter_map(|kept| kept["code"].as_str()))
    }

    /// Makes `before` the newest of the earlier revisions.
    pub fn succeed(&mut self, before: &ActionEntry) {
        // As text, parameters stay as they were written.
        let newest = json!({"code": before.code_hash, "entry": serde_json::to_string(&before.without_history()).ok()});
        let mut bytes = 0;
        let kept = [&newest].into_iter().chain(before.history()).take(MOST_REVISIONS).take_while(|kept| {
            bytes += kept["entry"].as_str().map_or(0, str::len);
            bytes <= MOST_BYTES
        });
        self.further.insert(HISTORY.to_owned(), kept.cloned().collect());
    }

    pub fn without_history(&self) -> Self {
        let mut entry = self.clone();
        entry.further.remove(HISTORY);
        entry
    }

    /// The API key that made this revision.
    pub fn key(&self) -> Option<&str> {
        self.origin()?["key"].as_str()
    }

    /// The node that started this revision before it was published.
    pub fn tried_on(&self) -> Option<&str> {
        self.origin()?["tried_on"].as_str()
    }

    pub fn set_origin(&mut self, key: Option<&str>, tried_on: Option<&str>) {
        let origin = json!({"revision": self.revision.to_string(), "key": key, "tried_on": tried_on});
        match key.or(tried_on) {
            Some(_) => self.further.insert(ORIGIN.to_owned(), origin),
            None => self.further.remove(ORIGIN),
        };
    }

    pub fn view(&self, before: Option<&ActionEntry>) -> RevisionView {
        RevisionView {
            version: self.version.clone(),
            revision: self.revision.to_string(),
            updated_ms: self.updated_ms,
            key: self.key().map(str::to_owned),
            tried_on: self.tried_on().map(str::to_owned),
            changes: before.map(|before| self.changes_since(before)).unwrap_or_default(),
        }
    }

    /// What differs, in words. The values of parameters and annotations may be secret, and are left out.
    pub fn changes_since(&self, before: &ActionEntry) -> Vec<String> {
        let mut changes = Vec::from_iter((self.code_hash != before.code_hash).then(|| "code".to_owned()));
        let [old, new] = [before, self].map(Self::settings);
        for name in differing(&old, &new) {
            let [old, new] = [&old, &new].map(|settings| settings.get(name).map_or("none", String::as_str));
            changes.push(format!("{name} {old} → {new}"));
        }
        for (noun, old, new) in [
            ("parameter", &before.parameters, &self.parameters),
            ("annotation", &before.annotations, &self.annotations),
        ] {
            let (old, new) = (by_key(old), by_key(new));
            changes.extend(differing(&old, &new).map(|key| match (old.get(key), new.get(key)) {
                (None, _) => format!("{noun} {key} added"),
                (_, None) => format!("{noun} {key} removed"),
                _ => format!("{noun} {key}"),
            }));
        }
        changes
    }

    fn settings(&self) -> BTreeMap<String, String> {
        let own = [
            ("kind", self.kind.to_string()),
            ("main", self.main.clone()),
            ("image", self.image.clone().unwrap_or_default()),
            ("publish", self.publish.to_string()),
            ("sequence", Vec::from_iter(self.components.iter().map(ToString::to_string)).join(",")),
        ];
        let limits = json!(self.limits);
        let limits = limits.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value.to_string()));
        limits.chain(own).filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// The tombstone that an older node makes still has the field.
    fn history(&self) -> &[Value] {
        self.further.get(HISTORY).filter(|_| !self.deleted).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    fn origin(&self) -> Option<&Value> {
        self.further.get(ORIGIN).filter(|origin| origin["revision"].as_str() == Some(&self.revision.to_string()))
    }
}

fn by_key(pairs: &[KeyValue]) -> BTreeMap<&str, &KeyValue> {
    pairs.iter().map(|pair| (pair.key.as_str(), pair)).collect()
}

fn differing<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter().filter(|key| old.get(key) != new.get(key))
}
