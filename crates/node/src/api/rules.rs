//! `…/rules`: create, update, get, list, delete, enable and disable.

use embermesh_host::detached::Detached;
use embermesh_types::action::KeyValue;
use embermesh_types::name::{self, EntityName};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::entities::{self, Head};
use super::error::ApiError;
use super::request::{Answer, Request, json};
use crate::actions::registry::{Metadata, RuleChange, entity};
use crate::events::EventError;

const WHAT: &str = "the rule";

#[derive(Serialize)]
struct Rule<'a> {
    #[serde(flatten)]
    head: Head<'a>,
    annotations: &'a [KeyValue],
    trigger: Path,
    action: Path,
    status: &'static str,
}

/// A name, with its namespace and package as the path.
#[derive(Serialize, Deserialize)]
pub(super) struct Path {
    path: String,
    name: String,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a trigger or an action is named like \"/_/hello\"")]
enum Reference {
    Text(String),
    Path(Path),
}

#[derive(Default, Deserialize)]
struct RuleBody {
    trigger: Option<Reference>,
    action: Option<Reference>,
    status: Option<String>,
    annotations: Option<Vec<KeyValue>>,
    publish: Option<bool>,
    version: Option<String>,
}

impl Path {
    pub(super) fn of(EntityName { namespace, name }: &EntityName) -> Self {
        let (package, name) = name::split(name);
        Self {
            path: package.map_or_else(|| namespace.clone(), |package| format!("{namespace}/{package}")),
            name: name.to_owned(),
        }
    }
}

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let rules = front.node.actions.registry().collection::<entity::Rule>(request.namespace()?);
    entities::list(&request, "rules", &rules, |rule| shown(&front, rule))
}

pub(super) async fn get(front: Shared, request: Request) -> Answer {
    let rule = front.node.actions.find::<entity::Rule>(request.namespace()?, request.path("name")?).await?;
    json(StatusCode::OK, &shown(&front, &rule))
}

pub(super) async fn put(front: Shared, mut request: Request) -> Answer {
    let sent: RuleBody = entities::read(&mut request, WHAT).await?;
    let (name, put, events) = (entities::name(&request)?, entities::how(&request)?, front.node.events.clone());
    let before = front.node.actions.find::<entity::Rule>(&name.namespace, &name.name).await.ok();
    let named = |given, of: fn(&entity::Rule) -> &EntityName| match given {
        Some(Reference::Text(text)) => Some(EntityName::parse(&text, &name.namespace)),
        Some(Reference::Path(given)) => {
            Some(EntityName::parse(&format!("/{}/{}", given.path, given.name), &name.namespace))
        }
        None => before.as_deref().map(of).cloned(),
    };
    let (trigger, action) = (named(sent.trigger, |rule| &rule.trigger), named(sent.action, |rule| &rule.action));
    if let Some(foreign) = trigger.as_ref().filter(|trigger| trigger.namespace != name.namespace) {
        request.grant()?.check_namespace(&foreign.namespace)?;
        return Err(
            EventError::Invalid(format!("trigger {foreign} is in another namespace: create the rule there")).into()
        );
    }
    let is_active = match put.is_import {
        true => sent.status.as_deref() == Some(status(true)),
        false => before.is_none_or(|before| events.is_active(&before)),
    };
    let mut metadata = Metadata {
        annotations: sent.annotations.map(entities::compact),
        publish: sent.publish,
        version: sent.version.filter(|version| !version.is_empty()),
        ..Metadata::default()
    };
    entities::authorize(&front, &request, &mut metadata, &action)?;
    let change = RuleChange { metadata, trigger, action, active_for: None };
    let rule = Detached::new(async move { events.put_rule(&name, change, is_active, put).await }).await?;
    json(StatusCode::OK, &shown(&front, &rule))
}

pub(super) async fn switch(front: Shared, mut request: Request) -> Answer {
    let sent: RuleBody = entities::read(&mut request, WHAT).await?;
    let wanted = [true, false].into_iter().find(|is_active| sent.status.as_deref() == Some(status(*is_active)));
    let is_active =
        wanted.ok_or(ApiError::BadJson { what: WHAT, why: "`status` has to be active or inactive".to_owned() })?;
    let (name, events) = (entities::name(&request)?, front.node.events.clone());
    let rule = Detached::new(async move { events.switch_rule(&name, is_active).await }).await?;
    json(StatusCode::OK, &shown(&front, &rule))
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    let rule = entities::delete::<entity::Rule>(&front, &request).await?;
    json(StatusCode::OK, &Rule { status: status(false), ..shown(&front, &rule) })
}

pub(super) fn status(is_active: bool) -> &'static str {
    if is_active { "active" } else { "inactive" }
}

fn shown<'a>(front: &Shared, rule: &'a entity::Rule) -> Rule<'a> {
    Rule {
        head: entities::head(rule),
        annotations: &rule.annotations,
        trigger: Path::of(&rule.trigger),
        action: Path::of(&rule.action),
        status: status(front.node.events.is_active(rule)),
    }
}
