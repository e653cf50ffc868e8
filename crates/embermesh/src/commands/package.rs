//! `package create|update|bind|get|list|delete`.

use embermesh_node::actions::registry::Referrer;
use embermesh_types::action::KeyValue;
use embermesh_types::name::EntityName;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::HintOn;
use super::metadata::{self, Metadata, Present};
use super::{CommandError, Exit, Parts, page, referrers};
use crate::commands::cli::action::{ListArgs, MetadataArgs};
use crate::commands::cli::package::{ChangeArgs, PackageCommand};
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, details, utc};

pub(super) async fn run(
    client: &Client,
    command: PackageCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let done = match command {
        PackageCommand::Create(args) => create(client, &args, None, output).await,
        PackageCommand::Bind { package, binding } => create(client, &binding, Some(package), output).await,
        PackageCommand::Update(args) => update(client, &args, output).await,
        PackageCommand::Get(package) => get(client, &package.name, output).await,
        PackageCommand::List(args) => list(client, &args, output).await,
        PackageCommand::Delete { package, force } => delete(client, &package.name, force, output).await,
    };
    done.hint_on(StatusCode::NOT_FOUND, || "`embermesh package list` shows the packages".to_owned())?;
    Ok(Exit::Ok)
}

async fn create(
    client: &Client,
    args: &ChangeArgs,
    bound: Option<ActionName>,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let binding = bound.map(|ActionName { namespace, name }| EntityName { namespace, name });
    let new = Change { binding, publish: args.shared, metadata: Metadata::of_package(&args.metadata, output)? };
    show(&client.put(&path(&args.package.name), &new).await?, "created", output)
}

async fn update(client: &Client, args: &ChangeArgs, output: &mut Output<'_>) -> Result<(), CommandError> {
    let (name, mut metadata) = (&args.package.name, Metadata::of_package(&args.metadata, output)?);
    if metadata.is_empty() && args.shared.is_none() {
        return Err(CommandError::Usage(format!(
            "nothing to update in {name}: give --param, --env, --annotation or --shared"
        )));
    }
    // Overwriting would create a package that does not exist.
    let before = client.get(&format!("{}?inherit=false", path(name))).await?;
    metadata.base_on(&before.parse::<Present>()?);
    // A binding whose package is gone can't be read with its actions.
    let whole = client.get(&path(name)).await.and_then(|whole| whole.parse::<Package>()).ok();
    let mut heirs = whole.as_ref().map(Package::contents).unwrap_or_default();
    heirs.sort_unstable();
    let heirs = heirs.join(", ");
    let MetadataArgs { param, param_file, env, .. } = &args.metadata;
    if !heirs.is_empty() && (!param.is_empty() || param_file.is_some() || !env.is_empty()) {
        output.remark(&format!("note: this changes what the actions of {name} inherit: {heirs}"));
    }
    let path = format!("{}?overwrite=true", path(name));
    let change = Change { binding: None, publish: args.shared, metadata };
    let answer = client.put(&path, &change).await?;
    before.parse::<Parts>()?.tell_removed(&answer.parse()?, &format!("package {name}"), output);
    let Package { namespace, shared, .. } = before.parse()?;
    if shared && args.shared == Some(false) {
        let breaks = |referrer: &Referrer| referrer.namespace != namespace;
        referrers::tell(client, name, &format!("package {name} is no longer shared"), breaks, output).await;
    }
    show(&answer, "updated", output)
}

async fn get(client: &Client, name: &ActionName, output: &mut Output<'_>) -> Result<(), CommandError> {
    let answer = client.get(&path(name)).await?;
    let package: Package = answer.parse()?;
    let actions = package.contents();
    let rows = [
        ("package", package.full_name()),
        ("version", package.version.clone()),
        ("bound to", package.bound_to()),
        ("shared", if package.shared { "yes" } else { "no" }.to_owned()),
        ("actions", if actions.is_empty() { "-".to_owned() } else { actions.join(", ") }),
        ("parameters", metadata::shown(&package.parameters)),
        ("annotations", metadata::shown(&package.annotations)),
        ("updated", utc(package.updated)),
    ];
    Ok(output.answer(&answer.body, || details(rows))?)
}

async fn list(client: &Client, args: &ListArgs, output: &mut Output<'_>) -> Result<(), CommandError> {
    let path = format!("/api/v1/namespaces/{}/packages", encoded(&args.place.namespace));
    let row = |p: Package| vec![p.full_name(), p.bound_to(), p.version, utc(p.updated)];
    let if_none = "there are no packages; `embermesh package create NAME` makes one";
    page::list(client, (&path, args), &["PACKAGE", "BOUND TO", "VERSION", "UPDATED"], row, if_none, output).await
}

async fn delete(client: &Client, name: &ActionName, force: bool, output: &mut Output<'_>) -> Result<(), CommandError> {
    // A binding shows the actions of its package, which stay. It can't be read if that package is gone.
    let before = if force { client.get(&path(name)).await.ok() } else { None };
    let before = before.and_then(|before| before.parse::<Package>().ok()).filter(|it| it.bound().is_none());
    let answer = client.delete(&format!("{}?force={force}", path(name))).await;
    let answer = answer.hint_on(StatusCode::CONFLICT, || "--force deletes a package with its actions".to_owned())?;
    let contents = Parts::of(&json!({"actions": before.as_ref().map(Package::contents)}));
    contents.tell_removed(&Parts::default(), &format!("package {name}"), output);
    referrers::tell_of_deleted(client, "package", name, output).await;
    show(&answer, "deleted", output)
}

fn path(name: &ActionName) -> String {
    format!("/api/v1/namespaces/{}/packages/{}", encoded(&name.namespace), encoded(&name.name))
}

fn show(answer: &Answer, done: &str, output: &mut Output<'_>) -> Result<(), CommandError> {
    let package: Package = answer.parse()?;
    Ok(output
        .answer(&answer.body, || format!("{done} package {} (version {})", package.full_name(), package.version))?)
}

#[derive(Serialize)]
struct Change {
    #[serde(skip_serializing_if = "Option::is_none")]
    binding: Option<EntityName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    publish: Option<bool>,
    #[serde(flatten)]
    metadata: Metadata,
}

/// The displayed fields of an OpenWhisk package.
#[derive(Debug, Deserialize)]
struct Package {
    namespace: String,
    name: String,
    version: String,
    binding: Value,
    #[serde(default)]
    shared: bool,
    #[serde(default)]
    feeds: Vec<EntityName>,
    #[serde(default)]
    actions: Vec<EntityName>,
    #[serde(default)]
    parameters: Vec<KeyValue>,
    annotations: Vec<KeyValue>,
    updated: u64,
}

impl Package {
    fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    fn contents(&self) -> Vec<&str> {
        self.actions.iter().chain(&self.feeds).map(|action| action.name.as_str()).collect()
    }

    fn bound(&self) -> Option<EntityName> {
        EntityName::deserialize(&self.binding).ok()
    }

    fn bound_to(&self) -> String {
        self.bound().map_or_else(|| "-".to_owned(), |package| package.to_string())
    }
}
