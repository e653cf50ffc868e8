//! `…/packages`: create, update, get, list and delete packages and bindings.

use std::collections::BTreeMap;
use std::ops::Not;
use std::sync::Arc;

use embermesh_host::blocking::aside;
use embermesh_host::detached::Detached;
use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{FEED, is_truthy};
use embermesh_types::json::Json;
use embermesh_types::name::EntityName;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Shared;
use super::action_json::{self, Action};
use super::body;
use super::entities::{self, Head};
use super::error::ApiError;
use super::request::{Answer, Request, json, real_namespace};
use super::sharing::Sight;
use crate::actions::registry::{Change, Metadata, PackageChange, RegistryError, entity};

/// The annotation that names a binding's package.
const BINDING: &str = "binding";

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let mut packages = front.node.actions.registry().collection::<entity::Package>(request.namespace()?);
    packages.retain_mut(|package| {
        Sight::of(&front, &request, &package.namespace, &package.name)
            .map(|sight| sight.reduce_package(package))
            .is_ok()
    });
    entities::list(&request, "packages", &packages, summary)
}

/// A binding is shown with the actions and parameters of its package. `inherit=false` shows the entity as it was put.
pub(super) async fn get(front: Shared, request: Request) -> Answer {
    let (namespace, name) = (request.namespace()?, request.path("name")?);
    let sight = Sight::of(&front, &request, namespace, name)?;
    let missing = |error| match error {
        RegistryError::NotFound { namespace, name, .. } => ApiError::NoPackage { namespace, name },
        other => other.into(),
    };
    if !request.query().flag("inherit", true)? {
        let mut entry = front.node.actions.find(namespace, name).await.map_err(missing)?;
        sight.reduce_package(&mut entry);
        return json(StatusCode::OK, &whole(&entry));
    }
    let mut package = front.node.actions.resolve_package(namespace, name).await.map_err(missing)?;
    let sight = Sight::of(&front, &request, &package.provider.namespace, &package.provider.name)?;
    aside(|| {
        let mut contents = front.node.actions.registry().contents(&package.provider.namespace, &package.provider.name);
        contents.iter_mut().for_each(|action| sight.reduce(action));
        sight.reduce_package(&mut package.provider);
        let those = |are_feeds| {
            contents
                .iter()
                .filter(|action| action.annotation(FEED).is_some_and(is_truthy) == are_feeds)
                .map(|action| action_json::summary(action))
                .collect()
        };
        let shown = Package {
            parameters: Some(package.parameters()),
            actions: Some(those(false)),
            feeds: Some(those(true)),
            ..whole(package.binding.as_ref().unwrap_or(&package.provider))
        };
        json(StatusCode::OK, &shown)
    })
}

pub(super) async fn put(front: Shared, mut request: Request) -> Answer {
    let sent = entities::read(&mut request, "the package").await?;
    let mut change = change_of(sent, &request.grant()?.namespace, entities::how(&request)?.is_import)?;
    change.borrows = change.borrows.or(entities::authorize(&front, &request, &mut change.metadata, &change.binding)?);
    check_drops_no_data(&front, &request, &change).await?;
    let entry: Arc<entity::Package> =
        Detached::new(entities::put(front, request, Change::Package(change), None)).await?.typed()?;
    json(StatusCode::OK, &whole(&entry))
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    let force = request.query().flag("force", false)?;
    let (namespace, name) = (request.namespace()?.to_owned(), request.entity_name()?);
    let entry = Detached::new(async move { front.node.actions.delete_package(&namespace, &name, force).await }).await?;
    json(StatusCode::OK, &whole(&*entry.typed()?))
}

/// A change of a package's variables replaces the containers of its actions.
async fn check_drops_no_data(front: &Shared, request: &Request, change: &PackageChange) -> Result<(), ApiError> {
    let registry = front.node.actions.registry();
    let namespace = request.namespace()?;
    let name = request.entity_name()?;
    let present = registry.get_as::<entity::Package>(namespace, &name).ok();
    let Some((present, wanted)) = present.zip(change.metadata.parameters.as_ref()) else { return Ok(()) };
    let variables = |all: &[KeyValue]| {
        BTreeMap::from_iter(all.iter().filter(|it| it.init).map(|it| (it.key.clone(), it.value.to_text())))
    };
    if variables(&present.parameters) == variables(wanted) {
        return Ok(());
    }
    Ok(front.node.operations.check_drops_no_data(&aside(|| registry.contents(namespace, &name))).await?)
}

#[derive(Debug, Serialize)]
struct Package<'a> {
    #[serde(flatten)]
    head: Head<'a>,
    #[serde(skip_serializing_if = "Not::not")]
    shared: bool,
    #[serde(skip_serializing_if = "Not::not")]
    borrows: bool,
    /// For a package that is no binding: `false` in a list, and `{}` elsewhere.
    binding: Value,
    annotations: Vec<KeyValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Vec<&'a KeyValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    actions: Option<Vec<Action<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    feeds: Option<Vec<Action<'a>>>,
}

/// The body of a PUT. Other fields are ignored, since clients send back what they got.
#[derive(Debug, Default, Deserialize)]
struct PackageBody {
    binding: Option<Json>,
    parameters: Option<Vec<KeyValue>>,
    annotations: Option<Vec<KeyValue>>,
    publish: Option<bool>,
    shared: Option<bool>,
    #[serde(default)]
    borrows: bool,
    version: Option<String>,
}

fn change_of(sent: PackageBody, own_namespace: &str, is_import: bool) -> Result<PackageChange, ApiError> {
    // A backup may date from a version in which `publish` shared nothing.
    let shared = sent.publish.map(|publish| publish && (!is_import || sent.shared == Some(true)));
    let binding = sent.binding.map(Json::compact).filter(|binding| !matches!(binding.get(), "{}" | "false"));
    let binding =
        binding.map(|binding| body::parse::<EntityName>("the binding", binding.get().as_bytes())).transpose()?;
    Ok(PackageChange {
        binding: binding.map(|bound| {
            EntityName::new(real_namespace(bound.namespace.trim_start_matches('/'), own_namespace), &bound.name)
        }),
        metadata: Metadata {
            parameters: sent.parameters.map(entities::compact),
            annotations: sent.annotations.map(|sent| entities::user_annotations(sent, BINDING)),
            publish: sent.publish,
            version: sent.version.filter(|version| !version.is_empty()),
            key: None,
        },
        is_shared: shared,
        borrows: sent.borrows.then_some(true),
    })
}

fn whole(entry: &entity::Package) -> Package<'_> {
    let binding = entry.binding.as_ref().map_or_else(|| json!({}), |bound| json!(bound));
    Package { binding, parameters: Some(entry.parameters.iter().collect()), ..summary(entry) }
}

fn summary(entry: &entity::Package) -> Package<'_> {
    let derived = entry.binding.iter().map(|bound| KeyValue::new(BINDING, Json::of(bound)));
    Package {
        head: entities::head(entry),
        shared: entry.is_shared,
        borrows: entry.borrows,
        binding: entry.binding.as_ref().map_or(json!(false), |bound| json!(bound)),
        annotations: entry.annotations.iter().cloned().chain(derived).collect(),
        parameters: None,
        actions: None,
        feeds: None,
    }
}
