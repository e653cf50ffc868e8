//! `action create|update|get|list|delete`.

use std::time::Duration;

use embermesh_types::action::KeyValue;
use embermesh_types::annotations::{PREFER_LABELS, REQUIRE_AUTH, REQUIRE_LABELS, WEB_EXPORT};
use embermesh_types::json::Json;
use embermesh_types::name::DEFAULT_PACKAGE;
use embermesh_types::overview::Price;
use embermesh_types::service::Service;
use hyper::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::bundle::{Bundle, Download};
use super::error::HintOn;
use super::metadata::{self, Metadata, Present};
use super::source::Source;
use super::{CommandError, Exit, Parts, bundle, code, deploy, kind, page, referrers, service_logs};
use crate::commands::cli::action::{ActionArgs, CreateArgs, GetArgs, ListArgs, SettingsArgs, UpdateArgs};
use crate::commands::cli::values::ActionName;
use crate::commands::cli::{ActionCommand, Format};
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, details, human_ms, table, utc};

pub(super) async fn run(
    client: &Client,
    command: ActionCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        ActionCommand::Create(args) => create(client, &args, output).await,
        ActionCommand::Update(args) => update(client, &args, output).await,
        ActionCommand::Get(args) => get(client, &args, output).await,
        ActionCommand::List(args) => list(client, &args, output).await,
        ActionCommand::Logs { args, follow } => service_logs::run(client, &args.name, follow, output).await,
        ActionCommand::Requests(args) => super::requests::run(client, &args, output).await,
        ActionCommand::History(args) => deploy::history(client, &args.name, output).await,
        ActionCommand::Rollback(args) => deploy::rollback(client, args, output).await,
        ActionCommand::Restart { args, force } => deploy::restart(client, &args.name, force, output).await,
        ActionCommand::Delete(args) => delete(client, &args, output).await,
    }
}

/// The API path of an action.
pub(super) fn path(name: &ActionName) -> String {
    let parts: Vec<String> = name.name.split('/').map(encoded).collect();
    format!("/api/v1/namespaces/{}/actions/{}", encoded(&name.namespace), parts.join("/"))
}

/// What to try when there is no such action.
pub(super) fn no_action_hint() -> String {
    "`embermesh action list` shows the actions; one created a moment ago at another node may take a second to be \
     known here"
        .to_owned()
}

async fn create(client: &Client, args: &CreateArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let settings = &args.settings;
    let mut change = Change::of(settings, output)?;
    change.metadata.base_on(&Present::default());
    // Without a file or an image, clap requires `--sequence`.
    if let Some(file) = &args.file {
        let source = Source::read(file, &args.pack.without(&settings.env_file, file), output).await?;
        change.upload_code(&Value::Null, source, settings, (client, &args.name), output).await?;
    } else if let Some(image) = &settings.image {
        change.exec = Some(code::image_exec(image, None, settings.main.as_deref())?);
    }
    let answer = put(client, &args.name, false, &change, output)
        .await
        .hint_on(StatusCode::CONFLICT, || format!("`embermesh action update {}` changes it", args.name))
        .hint_on(StatusCode::NOT_FOUND, || {
            args.name.advice_on_package().unwrap_or("`embermesh package create NAME` makes a package".to_owned())
        })?;
    show(&answer, "created", settings, output)
}

async fn update(client: &Client, args: &UpdateArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let settings = &args.settings;
    let mut change = Change::of(settings, output)?;
    let changes_exec = settings.kind.is_some() || settings.main.is_some() || settings.image.is_some();
    if args.file.is_none() && !changes_exec && change.is_empty() {
        return Err(CommandError::Usage(format!(
            "nothing to update in {}: give a FILE or an option, see `embermesh action update --help`",
            args.name
        )));
    }
    // Fetch the action first: an overwriting PUT would create a missing one, and omitted settings must be kept.
    let with_code = args.file.is_none() && changes_exec;
    let before = client.get(&format!("{}?inherit=false&code={with_code}", path(&args.name))).await;
    let before = before.hint_on(StatusCode::NOT_FOUND, no_action_hint)?;
    let (present, parts) = (before.parse::<Present>()?, before.parse::<Parts>()?);
    let before = before.parse::<Before>()?.exec;
    change.metadata.base_on(&present);
    if let Some(file) = &args.file {
        let mut pack = args.pack.without(&settings.env_file, file);
        pack.commands
            .extend(["run", "release"].iter().filter_map(|key| before["service"][key].as_str().map(str::to_owned)));
        let source = Source::read(file, &pack, output).await?;
        change.upload_code(&before, source, settings, (client, &args.name), output).await?;
        change.set_installer(None, present.has_modules(), output);
    } else if changes_exec && before["service"].is_object() && settings.kind.is_none() {
        change.exec = Some(code::service_exec(Value::Null, settings.image.as_deref(), None)?);
    } else if changes_exec {
        change.exec = Some(with_settings(before.clone(), settings));
    }
    let answer = put(client, &args.name, true, &change, output).await?;
    let shown = show(&answer, "updated", settings, output);
    let (kind, after) = (before["kind"].as_str().unwrap_or_default(), answer.parse::<Action>()?);
    if settings.sequence.is_empty() && settings.kind.is_none() && settings.image.is_none() && kind != after.kind() {
        output.remark(&format!(
            "note: the new code does not fit kind {kind}: the action's kind is now {} (--kind sets it)",
            after.kind()
        ));
    }
    parts.tell_removed(&answer.parse()?, &format!("action {}", args.name), output);
    shown
}

/// Builds the `exec` object for new code. An action keeps its image unless the user selects another image or kind.
fn with_new_code(before: &Value, source: Source<'_>, settings: &SettingsArgs) -> Result<Value, CommandError> {
    let (kind, main) = (settings.kind.as_deref(), settings.main.as_deref());
    if before["service"].is_object() && kind.is_none() && !code::is_builtin(source.file) {
        return code::service_exec(Value::Null, settings.image.as_deref(), Some(source));
    }
    let own_image = before["image"].as_str().filter(|_| kind.is_none() && !code::is_builtin(source.file));
    match settings.image.as_deref().or(own_image) {
        Some(image) => {
            let mut exec = code::image_exec(image, Some(source), main)?;
            if settings.image.is_none() {
                deploy::copy_upload(before, &mut exec);
            }
            Ok(exec)
        }
        None => code::exec(before["kind"].as_str(), source, kind, main),
    }
}

/// The API resets `main` when the code changes. Keeps the old value if none is given and the kind family is unchanged.
fn keep_main(before: &Value, exec: &mut Value) {
    let family = |exec: &Value| exec["kind"].as_str().map(|kind| kind::family(kind).to_owned());
    if exec["main"].is_null() && before["main"].is_string() && family(before) == family(exec) {
        exec["main"] = before["main"].clone();
    }
}

fn with_settings(mut exec: Value, settings: &SettingsArgs) -> Value {
    let kind = settings.kind.clone().or(settings.image.as_ref().map(|_| code::BLACKBOX.to_owned()));
    for (key, value) in [("kind", &kind), ("main", &settings.main), ("image", &settings.image)] {
        if let (Some(value), Some(exec)) = (value, exec.as_object_mut()) {
            exec.insert(key.to_owned(), value.clone().into());
        }
    }
    if let (Some(exec), Some(true)) = (exec.as_object_mut(), kind.map(|kind| kind::family(&kind) != code::BLACKBOX)) {
        // Only blackbox actions have an image.
        exec.remove("image");
    }
    if settings.image.is_some() || exec["image"].is_null() {
        deploy::copy_upload(&Value::Null, &mut exec);
    }
    exec
}

async fn get(client: &Client, args: &GetArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let answer = match &args.revision {
        Some(wanted) => {
            client
                .get(&format!("{}?code={}&version={}", deploy::path("history", &args.name), args.code, encoded(wanted)))
                .await?
        }
        None => client
            .get(&format!("{}?code={}&price=true&urls=true", path(&args.name), args.code))
            .await
            .hint_on(StatusCode::NOT_FOUND, no_action_hint)?,
    };
    if args.code {
        let node = Download { client, namespace: &args.name.namespace };
        return code::print(&answer.parse::<Before>()?.exec, node, output).await;
    }
    let action: Action = answer.parse()?;
    if let Some(service) = action.exec.service.as_ref().filter(|_| args.url) {
        let off =
            || CommandError::Conflict("this node has no ingress: start its agent with --ingress ADDR:PORT".into());
        // The first one works only on the node's host.
        output.line(action.urls.get(usize::from(!service.hosts.is_empty())).ok_or_else(off)?)?;
    } else if args.url {
        let mut name = args.name.clone();
        // The URL of a web action has no `_`.
        if name.namespace == "_" && action.web_path(&name).is_some() {
            [name.namespace] = client.get("/api/v1/namespaces").await?.parse()?;
        }
        output.line(&client.url(&action.web_path(&name).unwrap_or_else(|| path(&args.name))))?;
    } else {
        output.answer(&answer.body, || action_details(&action))?;
    }
    Ok(Exit::Ok)
}

async fn list(client: &Client, args: &ListArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let namespace = encoded(&args.place.namespace);
    let path = |limit, skip| format!("/api/v1/namespaces/{namespace}/actions?limit={limit}&skip={skip}");
    let answer = client.get(&path(args.limit, args.skip)).await?;
    let actions: Vec<Action> = answer.parse()?;
    output.answer(&answer.body, || actions_table(&actions))?;
    let if_none = "there are no actions; `embermesh action create NAME FILE` makes one";
    page::tell_the_rest(client, (args, actions.len()), path, if_none, output).await;
    Ok(Exit::Ok)
}

async fn delete(client: &Client, args: &ActionArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let path = format!("{}?code=false", path(&args.name));
    let answer = client.delete(&path).await;
    let answer = answer.hint_on(StatusCode::NOT_FOUND, no_action_hint)?;
    referrers::tell_of_deleted(client, "action", &args.name, output).await;
    if answer.parse::<Value>().is_ok_and(|action| action["exec"]["service"]["volume"].is_object()) {
        output.remark(
            "note: its volume stays: `deploy --volume` under this name finds it again, and `volume delete` deletes it",
        );
    }
    if output.format == Format::Table || !answer.body.is_empty() {
        output.answer(&answer.body, || format!("deleted action {}", args.name))?;
    }
    Ok(Exit::Ok)
}

async fn put(
    client: &Client,
    name: &ActionName,
    overwrite: bool,
    change: &Change,
    output: &mut Output<'_>,
) -> Result<Answer, CommandError> {
    let path = format!("{}?overwrite={overwrite}&code=false", path(name));
    let mut lost: Option<&Bundle> = None;
    bundle::resending(output, async |output| {
        if let Some(bundle) = std::mem::replace(&mut lost, change.bundle.as_ref()) {
            bundle.upload(client, &name.namespace, output).await?;
        }
        Ok(client.send(Method::PUT, &path, Some(change), change.transfer_time() + client.deadline()).await?.ok()?)
    })
    .await
}

/// The body of a PUT. Omitted fields of the action stay unchanged.
#[derive(Clone, Default, Serialize)]
pub(super) struct Change {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exec: Option<Value>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    limits: Map<String, Value>,
    #[serde(flatten)]
    pub(super) metadata: Metadata,
    /// What was uploaded for it, and may have to be again.
    #[serde(skip)]
    bundle: Option<Bundle>,
}

impl Change {
    /// Builds the change from the settings. The caller adds the code.
    pub(super) fn of(settings: &SettingsArgs, output: &mut Output<'_>) -> Result<Self, CommandError> {
        let mut metadata = Metadata::of(&settings.metadata, output)?;
        if let Some(web) = settings.web {
            metadata.set_web(web);
        }
        if let Some(secret) = &settings.web_secure {
            metadata.set_web_secret(secret);
        }
        metadata.set_variables(settings)?;
        metadata.set_starts_and_retries(settings);
        metadata.set_secrets(&settings.secret);
        metadata.set_labels(REQUIRE_LABELS, &settings.require);
        metadata.set_labels(PREFER_LABELS, &settings.prefer);
        let components: Vec<_> = settings.sequence.iter().map(ActionName::absolute).collect();
        let limits = [
            ("concurrency", settings.concurrency.map(Value::from)),
            ("memory", settings.memory.map(Value::from)),
            ("timeout", settings.timeout.map(Value::from)),
            ("instances", settings.instances.map(Value::from)),
            ("minWarm", settings.min_warm.map(Value::from)),
        ];
        Ok(Self {
            exec: (!components.is_empty()).then(|| json!({ "kind": "sequence", "components": components })),
            limits: limits.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect(),
            metadata,
            bundle: None,
        })
    }

    /// Keeps what an update keeps if the action exists.
    pub(super) async fn base_on_present(&mut self, client: &Client, name: &ActionName) -> Result<Before, CommandError> {
        match client.get(&format!("{}?inherit=false&code=false", path(name))).await {
            Ok(before) => {
                let present = before.parse()?;
                self.metadata.base_on(&present);
                Ok(Before { has_modules: present.has_modules(), parts: before.parse()?, ..before.parse()? })
            }
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {
                self.metadata.base_on(&Present::default());
                Ok(Before::default())
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn set_code(
        &mut self,
        before: &Value,
        source: Source<'_>,
        settings: &SettingsArgs,
    ) -> Result<(), CommandError> {
        keep_main(before, self.exec.insert(with_new_code(before, source, settings)?));
        Ok(())
    }

    /// Notes which tool has added modules to the new code.
    pub(super) fn set_installer(&mut self, tool: Option<&str>, had_modules: bool, output: &mut Output<'_>) {
        if had_modules && tool.is_none() {
            output.remark("warning: the action had modules from `deploy --install`, and none are added to this code");
        }
        if had_modules || tool.is_some() {
            self.metadata.set_installer(tool);
        }
    }

    pub(super) fn transfer_time(&self) -> Duration {
        self.exec.as_ref().map(bundle::transfer_time).unwrap_or_default()
    }

    async fn upload_code(
        &mut self,
        before: &Value,
        mut source: Source<'_>,
        settings: &SettingsArgs,
        (client, name): (&Client, &ActionName),
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        source.upload(|source| with_new_code(before, source, settings), client, &name.namespace, output).await?;
        self.bundle = source.bundle.clone();
        self.set_code(before, source, settings)
    }

    fn is_empty(&self) -> bool {
        self.exec.is_none() && self.limits.is_empty() && self.metadata.is_empty()
    }
}

/// The part of the existing action that an update needs.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Before {
    /// `null` if there is no such action.
    #[serde(default)]
    pub(super) exec: Value,
    #[serde(default)]
    pub(super) annotations: Vec<KeyValue>,
    #[serde(skip)]
    pub(super) has_modules: bool,
    #[serde(skip)]
    pub(super) parts: Parts,
}

fn show(answer: &Answer, done: &str, settings: &SettingsArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let action: Action = answer.parse()?;
    output.answer(&answer.body, || {
        format!("{done} action {}/{} ({}, version {})", action.namespace, action.name, action.kind(), action.version)
    })?;
    action.warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    let SettingsArgs { main, concurrency, memory, timeout, instances, min_warm, require, prefer, metadata, .. } =
        settings;
    let has_parameters = metadata.param_file.is_some() || !metadata.param.is_empty() || !metadata.env.is_empty();
    let has_limits = concurrency.is_some()
        || memory.or(*timeout).is_some()
        || instances.or(*min_warm).is_some()
        || !require.is_empty()
        || !prefer.is_empty();
    if action.kind() == "sequence" && (has_parameters || has_limits || main.is_some()) {
        output.remark("note: a sequence ignores parameters, --env, --main and limits: set them on its components");
    }
    if let (Some("true"), Some(secret)) = (settings.web_secure.as_deref(), action.annotation(REQUIRE_AUTH)) {
        output.remark(&format!("note: callers of its URL have to send `X-Require-Whisk-Auth: {}`", secret.to_text()));
    }
    Ok(Exit::Ok)
}

/// The displayed fields of an OpenWhisk action. In list summaries the kind is an annotation.
#[derive(Debug, Deserialize)]
struct Action {
    namespace: String,
    name: String,
    version: String,
    #[serde(default)]
    exec: Exec,
    #[serde(default)]
    limits: Limits,
    #[serde(default)]
    parameters: Vec<KeyValue>,
    #[serde(default)]
    annotations: Vec<KeyValue>,
    #[serde(default)]
    updated: u64,
    #[serde(default)]
    warnings: Vec<String>,
    price: Option<Price>,
    #[serde(default)]
    urls: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Exec {
    kind: String,
    main: String,
    image: Option<String>,
    service: Option<Service>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Limits {
    memory: u64,
    timeout: u64,
    concurrency: u32,
    instances: Option<u64>,
    #[serde(rename = "minWarm")]
    min_warm: Option<u64>,
}

impl Action {
    fn annotation(&self, key: &str) -> Option<&Json> {
        self.annotations.iter().find(|annotation| annotation.key == key).map(|annotation| &annotation.value)
    }

    /// The path of a web action. Uses the requested name, which may refer to a binding.
    fn web_path(&self, asked: &ActionName) -> Option<String> {
        self.annotation(WEB_EXPORT).filter(|exported| exported.get() == "true")?;
        let (package, name) = asked.name.split_once('/').unwrap_or((DEFAULT_PACKAGE, &asked.name));
        Some(format!("/api/v1/web/{}", [&asked.namespace, package, name].map(encoded).join("/")))
    }

    fn kind(&self) -> &str {
        let annotated = self.annotation("exec").and_then(Json::as_str);
        if self.exec.kind.is_empty() { annotated.unwrap_or("-") } else { &self.exec.kind }
    }
}

fn actions_table(actions: &[Action]) -> String {
    table(
        &["ACTION", "KIND", "VERSION", "CONCURRENCY", "MEMORY", "TIMEOUT", "UPDATED"],
        actions.iter().map(|a| {
            vec![
                format!("{}/{}", a.namespace, a.name),
                a.kind().to_owned(),
                a.version.clone(),
                a.limits.concurrency.to_string(),
                format!("{} MB", a.limits.memory),
                human_ms(a.limits.timeout),
                utc(a.updated),
            ]
        }),
    )
}

fn action_details(action: &Action) -> String {
    let counts = [("instances", action.limits.instances), ("min-warm", action.limits.min_warm)];
    let always = [
        ("action", format!("{}/{}", action.namespace, action.name)),
        ("version", action.version.clone()),
        ("kind", action.kind().to_owned()),
        ("main", if action.exec.main.is_empty() { "-".to_owned() } else { action.exec.main.clone() }),
        ("concurrency", concurrency_words(action)),
        ("memory", format!("{} MB", action.limits.memory)),
        ("timeout", human_ms(action.limits.timeout)),
        ("parameters", metadata::shown(&action.parameters)),
        ("annotations", metadata::shown(&action.annotations)),
        ("updated", utc(action.updated)),
    ];
    let counts = counts.into_iter().filter_map(|(name, count)| Some((name, count?.to_string())));
    let image = || action.exec.image.clone().map(|image| ("image", image));
    let service = action.exec.service.iter().flat_map(|service| image().into_iter().chain(service.settings()));
    let stack = action.exec.service.as_ref().and_then(|service| service.stack.as_ref());
    let members = stack
        .into_iter()
        .flat_map(|stack| &stack.members)
        .map(|(name, it)| ("member", format!("{name} ({})", it.image)));
    let service = service.chain(members).chain(action.urls.iter().map(|url| ("url", url.clone())));
    details(
        always.into_iter().chain(counts).chain(service).chain(action.price.map(|price| ("price", price_words(price)))),
    )
}

fn concurrency_words(action: &Action) -> String {
    let most = action.limits.concurrency;
    match action.price.and_then(|price| price.capacity) {
        Some(capacity) => format!("{most}; a container was measured to work on {capacity} at once"),
        None => most.to_string(),
    }
}

fn price_words(Price { start_ms, resume_ms, held_mb, .. }: Price) -> String {
    let resume = resume_ms.map(|ms| format!(", resumes in {}", human_ms(ms))).unwrap_or_default();
    let held = held_mb.map(|mb| format!(", holds {mb} MB when paused")).unwrap_or_default();
    format!("starts in {}{resume}{held}", human_ms(start_ms))
}
