//! `activation get|list|logs|result`, and how an activation is shown. `poll` has a file of its own.

use embermesh_types::action::KeyValue;
use embermesh_types::json::{Json, compact};
use embermesh_types::text;
use embermesh_types::trace::{Span, Trace};
use hyper::StatusCode;
use serde::Deserialize;

use super::error::HintOn;
use super::page::tell_the_rest;
use super::{CommandError, Exit, in_hand, poll};
use crate::commands::cli::ActivationCommand;
use crate::commands::cli::action::{ActivationArgs, ActivationListArgs, NamespaceArgs};
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, details, human_ms, human_us, pretty, table, utc};

/// Longest result in a record's table; `activation result` shows all of it.
const MAX_RESULT_CHARS: usize = 300;
/// The corresponding limit for the result of a failed activation.
const MAX_ERROR_CHARS: usize = 4_000;

pub(super) async fn run(
    client: &Client,
    command: ActivationCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    match command {
        ActivationCommand::Get(args) => {
            let answer = fetch(client, &args, "").await?;
            let record: Record = answer.parse()?;
            output.answer(&answer.body, || record_details(&record))?;
        }
        ActivationCommand::List(args) => list(client, &args, output).await?,
        ActivationCommand::Poll(args) => return poll::run(client, &args, output).await,
        ActivationCommand::Cancel(args) => return in_hand::cancel(client, &args, output).await,
        ActivationCommand::Logs { args, follow: true } => {
            let print = |line: &str| output.answer_lines(Json::of(&line).get().as_bytes(), &[line.to_owned()]);
            in_hand::follow(client, &args.place.namespace, &args.activation_id, print).await?;
        }
        ActivationCommand::Logs { args, follow: false } => {
            let answer = fetch(client, &args, "/logs").await?;
            let logs: Logs = answer.parse()?;
            if logs.logs.is_empty() {
                let record: Record = fetch(client, &args, "").await?.parse()?;
                let tells = self::command("get", &args.place.namespace, &args.activation_id);
                output.remark(&match record.response.success {
                    true => "the activation wrote nothing".to_owned(),
                    false => format!("the activation wrote nothing, and failed: {tells} says why"),
                });
            }
            output.answer_lines(&answer.body, &logs.logs)?;
        }
        ActivationCommand::Result(args) => {
            let answer = fetch(client, &args, "/result").await?;
            let response: Response = answer.parse()?;
            output.answer(&answer.body, || result_text(response.result.as_ref()))?;
        }
    }
    Ok(Exit::Ok)
}

/// The API path of an activation.
pub(super) fn path(namespace: &str, id: &str) -> String {
    format!("/api/v1/namespaces/{}/activations/{id}", encoded(namespace))
}

/// Formats an `embermesh activation` command for a hint. `what` is the subcommand, such as `get` or `logs`.
pub(super) fn command(what: &str, namespace: &str, id: &str) -> String {
    let place = if namespace == "_" { String::new() } else { format!(" --namespace {namespace}") };
    format!("`embermesh activation {what} {id}{place}`")
}

/// The result as pretty-printed JSON.
pub(super) fn result_text(result: Option<&Json>) -> String {
    pretty(result.map_or("null", Json::get))
}

/// Fetches an activation's record, or the subresource `part`.
async fn fetch(client: &Client, args: &ActivationArgs, part: &str) -> Result<Answer, CommandError> {
    let path = format!("{}{part}", path(&args.place.namespace, &args.activation_id));
    client.get(&path).await.hint_on(StatusCode::NOT_FOUND, || {
        "`embermesh activation list` shows the activations in your own namespace or in that of --namespace".to_owned()
    })
}

async fn list(client: &Client, args: &ActivationListArgs, output: &mut Output<'_>) -> Result<(), CommandError> {
    let page = &args.page;
    let which = if args.failed { "failed" } else { "unfinished" };
    let path = |limit, skip| format!("{}&{which}=true", list_path(&page.place, args.name.as_ref(), limit, skip));
    let answer = client.get(&path(page.limit, page.skip)).await?;
    let summaries: Vec<Summary> = answer.parse()?;
    output.answer(&answer.body, || table(&HEADINGS, summaries.iter().map(row)))?;
    tell_the_rest(client, (page, summaries.len()), path, "there are no activations to list", output).await;
    if let Some(nodes) = &answer.unanswered {
        output.remark(&missing(nodes));
    }
    Ok(())
}

/// The API path that lists activations, optionally filtered by action.
pub(super) fn list_path(place: &NamespaceArgs, name: Option<&ActionName>, limit: u32, skip: u32) -> String {
    let namespace = encoded(namespace_of(place, name));
    let of = name.map_or_else(String::new, |action| format!("&name={}", encoded(&action.name)));
    format!("/api/v1/namespaces/{namespace}/activations?limit={limit}&skip={skip}{of}")
}

/// The namespace in `/NAMESPACE/NAME` overrides `--namespace`.
pub(super) fn namespace_of<'a>(place: &'a NamespaceArgs, name: Option<&'a ActionName>) -> &'a str {
    name.map(|name| name.namespace.as_str()).filter(|namespace| *namespace != "_").unwrap_or(&place.namespace)
}

pub(super) fn missing(nodes: &str) -> String {
    format!("no answer from {nodes}: activations that are kept there are missing here")
}

/// The displayed fields of an OpenWhisk activation record.
#[derive(Debug, Deserialize)]
pub(super) struct Record {
    #[serde(rename = "activationId")]
    pub(super) activation_id: String,
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    version: String,
    #[serde(default)]
    start: u64,
    pub(super) duration: Option<u64>,
    #[serde(default)]
    pub(super) logs: Vec<String>,
    #[serde(default)]
    annotations: Vec<KeyValue>,
    pub(super) response: Response,
}

#[derive(Debug, Deserialize)]
pub(super) struct Response {
    pub(super) status: String,
    #[serde(default)]
    pub(super) success: bool,
    pub(super) result: Option<Json>,
}

#[derive(Debug, Deserialize)]
struct Logs {
    logs: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Summary {
    #[serde(rename = "activationId")]
    activation_id: String,
    name: String,
    #[serde(default)]
    version: String,
    #[serde(default)]
    start: u64,
    duration: Option<u64>,
    #[serde(default, rename = "statusCode")]
    status_code: Option<u8>,
    #[serde(default)]
    annotations: Vec<KeyValue>,
    unfinished: Option<Unfinished>,
}

/// The progress of an unfinished activation.
#[derive(Debug, Deserialize)]
struct Unfinished {
    state: String,
    node: String,
    age: u64,
}

impl Record {
    /// The node at which the activation ran.
    pub(super) fn node(&self) -> Option<String> {
        self.annotations.iter().find(|annotation| annotation.key == "node")?.value.text()
    }

    /// The spans as bars, if the call was traced.
    pub(super) fn time_line(&self) -> Option<String> {
        const WIDTH: u64 = 40;
        let Trace { id, spans } = self.annotations.iter().find(|annotation| annotation.key == "trace")?.value.read()?;
        let end_us = spans.first()?.to_us.max(1);
        let rows = spans.into_iter().map(|Span { name, node, from_us, to_us }| {
            let [from, to] = [from_us, to_us].map(|us| (us.min(end_us - 1) * WIDTH / end_us) as usize);
            let bar = (0..WIDTH as usize).map(|at| if (from..=to).contains(&at) { '█' } else { '·' }).collect();
            vec![name, node, human_us(from_us), human_us(to_us.saturating_sub(from_us)), bar]
        });
        Some(table(&["SPAN", "NODE", "FROM", "TOOK", &format!("TRACE {id}")], rows))
    }

    /// Whether the activation has log lines or reached a container.
    pub(super) fn ran(&self) -> bool {
        !self.logs.is_empty() || self.node().is_some()
    }
}

/// Annotations that are not specific to the activation, or that have their own row.
const NOT_SHOWN: [&str; 8] = ["trace", "limits", "memoryUsed", "path", "kind", "timeout", "initTime", "waitTime"];

pub(super) fn record_details(record: &Record) -> String {
    let unpackaged = || format!("{}/{}", record.namespace, record.name);
    let mut rows = vec![
        ("activation", record.activation_id.clone()),
        ("action", format!("{} ({})", action_path(&record.annotations).unwrap_or_else(unpackaged), record.version)),
        ("status", record.response.status.clone()),
        ("began", utc(record.start)),
        ("duration", record.duration.map_or_else(|| "-".to_owned(), human_ms)),
        ("start", start(&record.annotations)),
    ];
    if let Some(wait_ms) = number(&record.annotations, "waitTime") {
        rows.push(("waited", human_ms(wait_ms)));
    }
    if let Some(used_mb) = number(&record.annotations, "memoryUsed") {
        let limits = record.annotations.iter().find(|a| a.key == "limits");
        let limit_mb = limits.and_then(|a| a.value.read::<serde_json::Value>()?["memory"].as_u64());
        rows.push(("memory", format!("{used_mb}{} MB", limit_mb.map(|mb| format!(" of {mb}")).unwrap_or_default())));
    }
    for key in ["served", "node"] {
        if let Some(annotation) = record.annotations.iter().find(|a| a.key == key) {
            rows.push((key, plain(&annotation.value)));
        }
    }
    let shown = |key: &str| key == "served" || key == "node" || NOT_SHOWN.contains(&key);
    let others = record.annotations.iter().filter(|a| !shown(&a.key));
    let others: Vec<String> = others.map(|a| format!("{}={}", a.key, plain(&a.value))).collect();
    if !others.is_empty() {
        rows.push(("annotations", others.join(" ")));
    }
    // Logs are added to the record after the response, so a count of zero could mislead.
    if !record.logs.is_empty() {
        rows.push(("log lines", record.logs.len().to_string()));
    }
    let result = compact(record.response.result.as_ref().map_or("null", Json::get));
    // Errors get a higher limit, because they end with a hint that the user needs.
    let result = match record.response.success {
        true => shortened(&result),
        false => text::shortened(&result, MAX_ERROR_CHARS).into_owned(),
    };
    rows.push(("result", result));
    details(rows)
}

/// `namespace/[package/]action`: a record's `name` lacks the package.
fn action_path(annotations: &[KeyValue]) -> Option<String> {
    annotations.iter().find(|annotation| annotation.key == "path")?.value.text()
}

pub(super) const HEADINGS: [&str; 8] =
    ["ACTIVATION", "ACTION", "VERSION", "STATUS", "START", "DURATION", "BEGAN", "NODE"];

pub(super) fn row(s: &Summary) -> Vec<String> {
    let unfinished = s.unfinished.as_ref();
    let ran_at = s.annotations.iter().find(|a| a.key == "node").map(|a| plain(&a.value));
    vec![
        s.activation_id.clone(),
        action_path(&s.annotations)
            .as_ref()
            .and_then(|path| path.split_once('/'))
            .map_or(&*s.name, |(_, name)| name)
            .to_owned(),
        s.version.clone(),
        unfinished.map_or_else(|| s.status_code.map_or("-", status_words), |u| &u.state).to_owned(),
        start(&s.annotations),
        // For an unfinished activation, show the elapsed time.
        unfinished.map(|u| u.age).or(s.duration).map_or_else(|| "-".to_owned(), human_ms),
        utc(s.start),
        unfinished.map(|u| u.node.clone()).or(ran_at).unwrap_or_else(|| "-".to_owned()),
    ]
}

pub(super) fn status_words(code: u8) -> &'static str {
    match code {
        0 => "success",
        1 => "application error",
        2 => "action developer error",
        3 => "whisk internal error",
        _ => "unknown",
    }
}

/// Describes the start as cold or warm. Only cold starts have `initTime`, and only activations that ran have `served`.
fn start(annotations: &[KeyValue]) -> String {
    match number(annotations, "initTime") {
        Some(init_ms) => format!("cold, init {}", human_ms(init_ms)),
        None if annotations.iter().any(|a| a.key == "served") => "warm".to_owned(),
        None => "-".to_owned(),
    }
}

fn number(annotations: &[KeyValue], key: &str) -> Option<u64> {
    annotations.iter().find(|a| a.key == key)?.value.read()
}

fn plain(value: &Json) -> String {
    value.text().unwrap_or_else(|| compact(value.get()))
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_RESULT_CHARS) {
        Some((end, _)) => format!("{}… ({} bytes)", &text[..end], text.len()),
        None => text.to_owned(),
    }
}
