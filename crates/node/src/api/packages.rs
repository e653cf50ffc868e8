//! `…/packages`: create, update, get, list and delete packages and bindings.

use embermesh_host::detached::Detached;
use embermesh_types::action::{ActionEntry, Collection, KeyValue, Kind};
use embermesh_types::json::Json;
use embermesh_types::name::EntityName;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Shared;
use super::action_json::{self, Action};
use super::body::{self, Intake};
use super::entities::{self, METADATA_BODY_BYTES};
use super::error::ApiError;
use super::request::{Answer, Request, json, real_namespace};
use crate::actions::registry::{ActionChange, RegistryError};

const WHAT: &str = "the package";
/// The annotation that names a binding's package.
const BINDING: &str = "binding";

pub(super) async fn list(front: Shared, request: Request) -> Answer {
    let packages = front.node.actions.registry().collection(Collection::Packages, request.namespace()?);
    entities::list(&request, "packages", &packages, summary)
}

/// A binding is shown with the actions and parameters of its package. `inherit=false` shows the entity as it was put.
pub(super) async fn get(front: Shared, request: Request) -> Answer {
    let (namespace, name) = (request.namespace()?, request.path("name")?);
    let missing = |error| match error {
        RegistryError::NotFound { namespace, name, .. } => ApiError::NoPackage { namespace, name },
        other => other.into(),
    };
    if !request.query().flag("inherit", true)? {
        let entry = front.node.actions.find_entry(Collection::Packages, namespace, name).await.map_err(missing)?;
        return json(StatusCode::OK, &whole(&entry));
    }
    let package = front.node.actions.resolve_package(namespace, name).await.map_err(missing)?;
    request.grant()?.check_namespace(&package.provider.namespace)?;
    let contents = front.node.actions.registry().contents(&package.provider.namespace, &package.provider.name);
    let shown = Package {
        parameters: Some(package.parameters()),
        actions: Some(contents.iter().map(|action| action_json::summary(action)).collect()),
        feeds: Some([]),
        ..whole(package.binding.as_ref().unwrap_or(&package.provider))
    };
    json(StatusCode::OK, &shown)
}

pub(super) async fn put(front: Shared, mut request: Request) -> Answer {
    let body = request.read(&Intake::new(WHAT, METADATA_BODY_BYTES, "pass large values with each invocation")).await?;
    let change = parse(&body, &request.grant()?.namespace)?;
    let entry = Detached::new(entities::put(front, request, change, None)).await?;
    json(StatusCode::OK, &whole(&entry))
}

pub(super) async fn delete(front: Shared, request: Request) -> Answer {
    let force = request.query().flag("force", false)?;
    let (namespace, name) = (request.namespace()?.to_owned(), request.entity_name()?);
    let entry = Detached::new(async move { front.node.actions.delete_package(&namespace, &name, force).await }).await?;
    json(StatusCode::OK, &whole(&entry))
}

#[derive(Debug, Serialize)]
struct Package<'a> {
    namespace: &'a str,
    name: &'a str,
    version: &'a str,
    publish: bool,
    /// For a package that is no binding: `false` in a list, and `{}` elsewhere.
    binding: Value,
    annotations: Vec<KeyValue>,
    /// Unix time, milliseconds.
    updated: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    parameters: Option<Vec<&'a KeyValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    actions: Option<Vec<Action<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    feeds: Option<[(); 0]>,
}

/// The body of a PUT. Other fields are ignored, since clients send back what they got.
#[derive(Debug, Default, Deserialize)]
struct PackageBody {
    binding: Option<Json>,
    parameters: Option<Vec<KeyValue>>,
    annotations: Option<Vec<KeyValue>>,
    publish: Option<bool>,
    version: Option<String>,
}

fn parse(body: &[u8], own_namespace: &str) -> Result<ActionChange, ApiError> {
    let sent: PackageBody = if body.is_empty() { PackageBody::default() } else { body::parse(WHAT, body)? };
    let binding = sent.binding.map(Json::compact).filter(|binding| !matches!(binding.get(), "{}" | "false"));
    let binding =
        binding.map(|binding| body::parse::<EntityName>("the binding", binding.get().as_bytes())).transpose()?;
    Ok(ActionChange {
        kind: Some(Kind::Package),
        binding: binding.map(|bound| {
            EntityName::new(real_namespace(bound.namespace.trim_start_matches('/'), own_namespace), &bound.name)
        }),
        parameters: sent.parameters.map(entities::compact),
        annotations: sent.annotations.map(|sent| entities::user_annotations(sent, BINDING)),
        publish: sent.publish,
        version: sent.version.filter(|version| !version.is_empty()),
        ..ActionChange::default()
    })
}

fn whole(entry: &ActionEntry) -> Package<'_> {
    let binding = entry.binding.as_ref().map_or_else(|| json!({}), |bound| json!(bound));
    Package { binding, parameters: Some(entry.parameters.iter().collect()), ..summary(entry) }
}

fn summary(entry: &ActionEntry) -> Package<'_> {
    let derived = entry.binding.iter().map(|bound| KeyValue::new(BINDING, Json::of(bound)));
    Package {
        namespace: &entry.namespace,
        name: &entry.name,
        version: &entry.version,
        publish: entry.publish,
        binding: entry.binding.as_ref().map_or(json!(false), |bound| json!(bound)),
        annotations: entry.annotations.iter().cloned().chain(derived).collect(),
        updated: entry.updated_ms,
        parameters: None,
        actions: None,
        feeds: None,
    }
}
