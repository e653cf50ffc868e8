//! Finds the entities that refer to a name. The name need not exist, so a client can ask after it has deleted it.

use embermesh_types::annotations::FEED;
use embermesh_types::json::Json;
use embermesh_types::name::{self, EntityName};
use serde::{Deserialize, Serialize};

use super::Registry;
use super::entity::{Collected as _, Entity, Package};
use super::known::Known;

/// The answer to `GET …/referrers/{name}`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Referrers {
    pub referrers: Vec<Referrer>,
    /// How many more there are in namespaces that the key may not see.
    pub hidden: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Referrer {
    pub role: Role,
    pub namespace: String,
    pub name: String,
}

/// How an entity refers to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Sequence,
    FailureHandler,
    Binding,
    Feed,
    Rule,
    Schedule,
    /// One that a newer version has sent.
    #[serde(other)]
    Other,
}

impl Registry {
    /// Includes the references to a package's actions, and those that lead through a binding. Reads all entries.
    pub(crate) fn referrers(&self, to: &EntityName, may_see: impl Fn(&str) -> bool) -> Referrers {
        let known = self.known.read();
        let is_meant = |name: &EntityName| {
            name.namespace == to.namespace && (name.name == to.name || name::split(&name.name).0 == Some(&*to.name))
        };
        let mut all = Vec::new();
        for entity in known.all() {
            for (role, name) in references(entity) {
                if is_meant(&name) || behind_binding(&known, &name).is_some_and(|name| is_meant(&name)) {
                    let (namespace, name) = (entity.namespace.clone(), entity.shown_name().to_owned());
                    all.push(Referrer { role, namespace, name });
                }
            }
        }
        drop(known);
        all.sort_unstable();
        all.dedup();
        let (referrers, hidden): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| may_see(&it.namespace));
        Referrers { referrers, hidden: hidden.len() }
    }
}

/// All that an entity names, except secrets: those can't be deleted while they are in use.
fn references(entity: &Entity) -> Vec<(Role, EntityName)> {
    match entity {
        Entity::Action(action) => {
            let handler = action.on_failure().map(|handler| name::called(&action.namespace, handler));
            let handler = handler.map(|(namespace, name)| (Role::FailureHandler, EntityName::new(namespace, name)));
            action.components().iter().map(|component| (Role::Sequence, component.clone())).chain(handler).collect()
        }
        Entity::Package(package) => Vec::from_iter(package.binding.clone().map(|bound| (Role::Binding, bound))),
        Entity::Trigger(trigger) => {
            let feed = trigger.annotation(FEED).and_then(Json::text);
            Vec::from_iter(feed.map(|feed| (Role::Feed, EntityName::parse(&feed, &trigger.namespace))))
        }
        Entity::Rule(rule) => vec![(Role::Rule, rule.trigger.clone()), (Role::Rule, rule.action.clone())],
        Entity::Schedule(schedule) => vec![(Role::Schedule, schedule.target.clone())],
        Entity::Secret(_) | Entity::Limits(_) | Entity::Deleted(_) => Vec::new(),
    }
}

/// The action that a name means if its package is a binding.
fn behind_binding(known: &Known, name: &EntityName) -> Option<EntityName> {
    let (package, action) = name::split(&name.name);
    let bound = Package::of(known.get(&name.namespace, package?)?)?.binding.as_ref()?;
    Some(EntityName::new(&bound.namespace, &format!("{}/{action}", bound.name)))
}
