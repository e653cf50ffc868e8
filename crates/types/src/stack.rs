//! A stack is a service whose container has several members, as a pod has. `deploy` makes it of a Compose file.
//!
//! These types are all that a node takes: it refuses any other field, and [`Stack::check`] the values that would need the host.

mod check;
mod member;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Not;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::member::{Condition, Content, Dependency, Health, Member, Mount, Restart, Ulimit, Upload};
use crate::bundle::BundleRef;
use crate::text::shortened;

/// The one path of a stack's volume. Its members mount what is below.
pub const VOLUME_PATH: &str = "/stack";
/// The folders of that volume: for named volumes, for bind mounts, and for each member's anonymous and declared volumes.
pub const VOLUMES: &str = "volumes";
pub const FOLDERS: &str = "folders";
pub const MEMBERS: &str = "members";
/// They fit one network of 64 addresses.
pub const MOST_MEMBERS: usize = 60;
/// Follows a member's name at the beginning of each of its lines in the service's log.
pub const LINE_SEPARATOR: &str = " | ";
/// Begins a line of that log which `deploy` shows.
pub const WARNING: &str = "embermesh: warning: ";
/// Beside the members' own stop times, for each step of their order.
const STOP_STEP_MS: u64 = 2_000;

/// The field `exec.service.stack` of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Stack {
    pub members: BTreeMap<String, Member>,
    /// The member that has the service's port, and runs the commands that name no member.
    pub front: String,
    /// What the mounts [ship](Content::Shipped).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<BundleRef>,
    /// The contents of the files that are empty in that bundle, by their paths in it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secret_files: BTreeMap<String, SecretFile>,
    /// The secret that has the [kept](Text::Kept) texts. A deployment makes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretFile {
    pub content: Text,
    /// For a file that is no text.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_hex: bool,
}

/// A value that may be a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Text {
    Plain(String),
    /// Only in a deployment's request, and on the way to the engine. No node stores it.
    Secret {
        secret: String,
    },
    /// Its id in the stack's secret.
    Kept {
        kept: String,
    },
}

impl Stack {
    /// Those of its images and its files.
    pub fn bundles(&self) -> impl Iterator<Item = &BundleRef> {
        let mut seen = BTreeSet::new();
        self.uploads().map(|upload| &upload.bundle).chain(&self.files).filter(move |bundle| seen.insert(&bundle.hash))
    }

    pub fn bundles_mut(&mut self) -> impl Iterator<Item = &mut BundleRef> {
        let uploads = self.members.values_mut().filter_map(|member| member.upload.as_mut());
        uploads.map(|upload| &mut upload.bundle).chain(&mut self.files)
    }

    /// Of its members, for a message.
    pub fn names(&self) -> String {
        Vec::from_iter(self.members.keys().map(String::as_str)).join(", ")
    }

    pub fn check_member(&self, name: &str) -> Result<(), String> {
        let unknown = || {
            format!("the stack has no member `{}`: name one of {}", shortened(name, 80).escape_debug(), self.names())
        };
        self.members.get(name).map(drop).ok_or_else(unknown)
    }

    pub fn uploads(&self) -> impl Iterator<Item = &Upload> {
        self.members.values().filter_map(|member| member.upload.as_ref())
    }

    /// The images that each node takes from its own Docker or a registry.
    pub fn named_images(&self) -> impl Iterator<Item = &String> {
        self.members.values().filter(|member| member.upload.is_none()).map(|member| &member.image)
    }

    pub fn texts_mut(&mut self) -> impl Iterator<Item = &mut Text> {
        let of_files = self.secret_files.values_mut().map(|file| &mut file.content);
        self.members.values_mut().flat_map(Member::texts_mut).chain(of_files)
    }

    pub fn has_open_secrets(&self) -> bool {
        self.clone().texts_mut().any(|text| matches!(text, Text::Secret { .. }))
    }

    /// The members in steps, each of which waits only for those before it. Leaves out those that wait in a circle.
    pub fn order(&self) -> Vec<Vec<&str>> {
        let mut steps = Vec::<Vec<&str>>::new();
        loop {
            let is_placed = |name: &String| steps.iter().flatten().any(|placed| placed == name);
            let is_next =
                |(name, member): &(&String, &Member)| !is_placed(name) && member.depends_on.keys().all(is_placed);
            let step = Vec::from_iter(self.members.iter().filter(is_next).map(|(name, _)| name.as_str()));
            if step.is_empty() {
                return steps;
            }
            steps.push(step);
        }
    }

    /// The longest that its members take to stop, against their order.
    pub fn stop_timeout_ms(&self) -> u64 {
        let longest = |step: Vec<&str>| step.iter().map(|name| self.members[*name].stop_timeout_ms()).max();
        self.order().into_iter().filter_map(longest).map(|ms| ms + STOP_STEP_MS).sum()
    }

    /// The member whose address and ports it has. That is usually itself.
    pub fn network_owner<'a>(&'a self, member: &'a str) -> &'a str {
        self.members.get(member).and_then(|it| it.network_of.as_deref()).unwrap_or(member)
    }

    /// The members that would be started just as in `before`. An image that only has a name may be another by now.
    pub fn unchanged_since(&self, before: &Self) -> BTreeSet<String> {
        // The firewall has the addresses of these for as long as the network lasts.
        let [old_offline, new_offline] = [before, self].map(|stack| {
            let offline = stack.members.iter().filter(|(_, member)| member.is_offline);
            BTreeSet::from_iter(offline.map(|(name, _)| stack.network_owner(name)))
        });
        let is_unchanged = |(name, new): &(&String, &Member)| {
            before.members.get(*name).is_some_and(|old| differences(old, new).is_empty())
                && new.upload.is_some()
                && self.secret_files_of(new).eq(before.secret_files_of(new))
                && old_offline == new_offline
        };
        self.members.iter().filter(is_unchanged).map(|(name, _)| name.clone()).collect()
    }

    fn secret_files_of(&self, member: &Member) -> impl Iterator<Item = (&String, &SecretFile)> {
        self.secret_files.iter().filter(|(path, _)| member.entries().any(|entry| Path::new(path).starts_with(entry)))
    }

    /// What differs, in words and without values.
    pub fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        for name in BTreeSet::from_iter(self.members.keys().chain(before.members.keys())) {
            changes.extend(match (before.members.get(name), self.members.get(name)) {
                (Some(old), Some(new)) => Some(differences(old, new))
                    .filter(|fields| !fields.is_empty())
                    .map(|fields| format!("member {name}: {}", fields.join(", "))),
                (Some(_), None) => Some(format!("member {name} removed; its data stays in the volume")),
                (None, _) => Some(format!("member {name} added")),
            });
        }
        if self.secret_files != before.secret_files {
            changes.push("secret files".to_owned());
        }
        if self.front != before.front {
            changes.push(format!("front {} → {}", before.front, self.front));
        }
        changes
    }
}

impl Text {
    /// Empty for a kept one.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Plain(text) | Self::Secret { secret: text } => text,
            Self::Kept { .. } => "",
        }
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain(text) => text.fmt(f),
            Self::Secret { .. } | Self::Kept { .. } => f.write_str("<secret>"),
        }
    }
}

/// Where the stack's volume keeps an anonymous or declared volume of that member.
pub fn place_of_anonymous(member: &str, path: &str) -> String {
    let name = path.trim_matches('/').replace('%', "%25").replace('/', "%2F").replace(':', "%3A");
    format!("{MEMBERS}/{member}/{name}")
}

/// Whether the member has printed this line of the service's log, or the line is about it.
pub fn is_line_of(member: &str, line: &str) -> bool {
    line.strip_prefix(member).is_some_and(|rest| rest.starts_with(LINE_SEPARATOR))
        || line.starts_with("embermesh: ") && line.contains(&format!("member {member} "))
}

fn differences(old: &Member, new: &Member) -> Vec<String> {
    let [old, new] = [old, new].map(|member| {
        let mut fields = json!(member);
        fields["image"] = json!([&member.image, member.upload.as_ref().map(|upload| &upload.id)]);
        fields["upload"].take();
        fields
    });
    let mut differences = Vec::new();
    for field in differing_keys(&old, &new) {
        differences.push(match field {
            "environment" | "mounts" => format!("{field} ({})", differing_keys(&old[field], &new[field]).join(" ")),
            _ => field.to_owned(),
        });
    }
    differences
}

fn differing_keys<'a>(old: &'a Value, new: &'a Value) -> Vec<&'a str> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys().map(String::as_str));
    BTreeSet::from_iter(keys).into_iter().filter(|key| old[*key] != new[*key]).collect()
}
