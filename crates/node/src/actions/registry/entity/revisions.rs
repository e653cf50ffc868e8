//! Tells users how an action's revisions differ.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{DEPLOYED_FROM, EXPAND_VOLUME, SECRET_ENV};
use embermesh_types::deploy_api::RevisionView;
use embermesh_types::json::Json;
use serde_json::{Value, json};

use super::Action;

impl Action {
    pub fn view(&self, before: Option<&Self>) -> RevisionView {
        RevisionView {
            version: self.version.clone(),
            revision: self.revision.to_string(),
            updated_ms: self.updated_ms,
            key: self.key.clone(),
            tried_on: self.tried_on.clone(),
            changes: before.map(|before| self.changes_since(before)).unwrap_or_default(),
        }
    }

    /// What differs, in words. The values of parameters and annotations may be secret, and are left out.
    pub fn changes_since(&self, before: &Self) -> Vec<String> {
        let [old, new] = [before, self].map(|action| {
            let bundle = action.program().and_then(|program| program.bundle.as_ref());
            (action.code().map(|code| &code.hash), bundle)
        });
        let mut changes = Vec::from_iter((old != new).then(|| "code".to_owned()));
        let [old, new] = [before, self].map(Self::settings);
        for name in differing(&old, &new) {
            let [old, new] = [&old, &new].map(|settings| settings.get(name).map_or("none", String::as_str));
            changes.push(format!("{name} {old} → {new}"));
        }
        if before.stack() != self.stack() {
            let [old, new] = [before, self].map(|action| action.stack().cloned().unwrap_or_default());
            changes.extend(new.changes_since(&old));
        }
        for (noun, old, new) in [
            ("parameter", &before.parameters, &self.parameters),
            ("annotation", &before.annotations, &self.annotations),
        ] {
            let (old, new) = (by_key(old), by_key(new));
            let keys = differing(&old, &new).filter(|key| (noun, **key) != ("annotation", DEPLOYED_FROM));
            changes.extend(keys.map(|key| match (old.get(key), new.get(key)) {
                (None, _) => format!("{noun} {key} added"),
                (_, None) => format!("{noun} {key} removed"),
                _ => format!("{noun} {key}"),
            }));
        }
        if self.declines_release() && !before.declines_release() && before.release_command().is_none() {
            changes.push("release of the Procfile declined".to_owned());
        }
        changes
    }

    /// What `sh -c` gets for one of its commands. A line of a Procfile is passed on to bash, unless the node lacks that.
    pub(crate) fn shell_line(&self, command: &str) -> String {
        let origin = self.annotation(DEPLOYED_FROM).and_then(Json::read::<Value>).unwrap_or_default();
        let is_for_bash = origin["for_bash"].as_array().is_some_and(|lines| lines.iter().any(|line| line == command));
        if !is_for_bash || self.runs_image() {
            return command.to_owned();
        }
        let quoted = command.replace('\'', r"'\''");
        format!("test -x /bin/bash && exec /bin/bash --norc -c '{quoted}'; exec /bin/sh -c '{quoted}'")
    }

    fn release_command(&self) -> Option<&str> {
        self.service()?.release.as_deref()
    }

    /// Whether `deploy --release none` has said that later deployments must not run the Procfile's `release` line.
    fn declines_release(&self) -> bool {
        let origin = self.annotation(DEPLOYED_FROM).and_then(Json::read::<Value>);
        self.release_command().is_none() && origin.is_some_and(|origin| origin["procfile_release"] == false)
    }

    /// Whether its containers are known to run the same program, with the same variables. Limits and host names don't count.
    pub(crate) fn runs_like(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|action| {
            let code = (action.code().map(|code| &code.hash), action.program().map(|program| &program.bundle));
            let mut settings = action.settings();
            settings.retain(|name, _| ["kind", "image", "image id", "run"].contains(&name.as_str()));
            let mut annotations = by_key(&action.annotations);
            annotations.retain(|key, _| [SECRET_ENV, EXPAND_VOLUME].contains(key));
            (code, settings, action.stack(), by_key(&action.parameters), annotations)
        });
        own == others && !self.follows_tag()
    }

    /// The members of its stack that need no restart for what differs. If nothing does, a restart is what was asked for.
    pub(crate) fn unchanged_members(&self, before: &Self) -> BTreeSet<String> {
        let [old, new] = [before, self].map(|action| {
            (
                action.limits.memory,
                by_key(&action.parameters),
                action.annotation(SECRET_ENV),
                action.volume().map(|it| it.place),
            )
        });
        match before.stack().zip(self.stack()) {
            Some((old_stack, stack)) if old == new && !self.changes_since(before).is_empty() => {
                stack.unchanged_since(old_stack)
            }
            _ => BTreeSet::new(),
        }
    }

    fn settings(&self) -> BTreeMap<String, String> {
        let own = [
            ("kind", self.kind.to_string()),
            ("main", self.program().map(|program| program.main.clone()).unwrap_or_default()),
            ("image", self.program().and_then(|program| program.image.clone()).unwrap_or_default()),
            ("image id", self.program().and_then(|program| program.image_id.clone()).unwrap_or_default()),
            ("publish", self.publish.to_string()),
            ("sequence", Vec::from_iter(self.components().iter().map(ToString::to_string)).join(",")),
        ];
        let own =
            Vec::from_iter(own.into_iter().chain(self.service().into_iter().flat_map(|service| service.settings())));
        let limits = json!(self.limits);
        let limits = limits.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value.to_string()));
        limits.chain(own).filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), value)).collect()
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
