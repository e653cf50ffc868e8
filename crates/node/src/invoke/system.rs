//! Answers the actions of `/whisk.system` in the node itself. They need no container and no interpreter, and know their caller.

use async_trait::async_trait;
use embermesh_core::ActivationId;
use embermesh_host::blocking::aside_if_large;
use embermesh_types::json::{self, Json, ObjectWriter};
use serde_json::{Map, Value, json};

use super::invocation::InvokeError;
use super::record::Ended;
use super::{Activation, Invoker};
use crate::containers::outcome::Outcome;

/// As in OpenWhisk. Parsed JSON takes many times its size.
const MOST_BYTES: usize = 1 << 20;

/// What system actions and ticks need of later parts.
#[async_trait]
pub(crate) trait SystemActions: Send + Sync {
    async fn alarm(&self, feed: &str, params: Map<String, Value>) -> Result<Value, String>;
    fn api_url(&self) -> String;
    async fn send_tick(&self, tick: &Activation) -> Outcome;
    /// Whether a recovered tick can run without breaking its schedule's `--overlap`. Its handler always can.
    async fn may_resume(&self, namespace: &str, tick: ActivationId, is_handler: bool) -> bool;
    async fn cancel(&self, namespace: &str, id: ActivationId);
}

impl Invoker {
    pub(super) async fn run_system(&self, activation: &Activation) -> Result<Ended, InvokeError> {
        let (params, caller) = (&activation.call.params, &activation.topmost().call.namespace);
        let result = match activation.entry.name.split_once('/').unwrap_or_default() {
            (_, name) if params.len() > MOST_BYTES => Err(json!(format!(
                "`{name}` takes {MOST_BYTES} bytes, and got {}: use an action of your own",
                params.len()
            ))),
            ("alarms", feed) => {
                let system = self.system.upgrade().ok_or(InvokeError::Draining)?;
                let answer = system.alarm(feed, serde_json::from_slice(params).unwrap_or_default()).await;
                answer.map(|answer| answer.to_string()).map_err(|error| json!({ "error": error }))
            }
            (_, "date") => Ok(json!({"date": format!("{:.3}", jiff::Timestamp::now())}).to_string()),
            (_, name) => {
                let host = self.system.upgrade().ok_or(InvokeError::Draining)?.api_url();
                aside_if_large(params.len(), || utility(name, &String::from_utf8_lossy(params), caller, &host))
                    .map_err(Value::from)
            }
        };
        let result = result.unwrap_or_else(|error| json!({ "error": error }).to_string());
        Ok(Ended::without_run(activation, Outcome::of_result(&result.into())))
    }
}

/// The actions of OpenWhisk's package `utils`. `echo` and `smash` keep the values as they were written.
fn utility(name: &str, params: &str, caller: &str, host: &str) -> Result<String, &'static str> {
    let args: Value = serde_json::from_str(params).unwrap_or_default();
    let mut lines = args["lines"].as_array().cloned().unwrap_or_default();
    let result = match name {
        "cat" => json!({"payload": Vec::from_iter(lines.iter().map(text)).join("\n"), "lines": lines}),
        "split" => {
            let payload = text(args.get("payload").ok_or("Expected an argument 'payload'.")?);
            let lines = match args["separator"].as_str().filter(|separator| !separator.is_empty()) {
                Some(separator) => json!(Vec::from_iter(payload.split(separator))),
                None => json!(Vec::from_iter(payload.replace("\r\n", "\n").split('\n'))),
            };
            json!({"lines": lines, "payload": args["payload"]})
        }
        "sort" => {
            lines.sort_by_cached_key(text);
            json!({"length": lines.len(), "lines": lines})
        }
        "head" => {
            let num = text(&args["num"]).parse::<isize>().ok().filter(|num| *num != 0).unwrap_or(1);
            lines.truncate(usize::try_from(num).unwrap_or(lines.len().saturating_add_signed(num)));
            json!({"lines": lines, "num": num})
        }
        "smash" => {
            let field = args["$fieldName"].as_str().ok_or("Expected an argument '$fieldName' of type 'string'.")?;
            let mut nested = ObjectWriter::with_capacity(params.len());
            let members = json::members(params).unwrap_or_default();
            members
                .iter()
                .filter(|(key, _)| key.to_text() != "$fieldName")
                .for_each(|(key, value)| nested.member(key, value));
            return Ok(format!("{{{}:{}}}", Json::of(field), String::from_utf8_lossy(&nested.finish())));
        }
        "namespace" => json!({ "namespace": caller }),
        "hosturl" => json!({"url": format!("{host}/api/v1/{}", url_path(&args, caller)?)}),
        _ => return Ok(params.to_owned()),
    };
    Ok(result.to_string())
}

fn url_path(args: &Value, caller: &str) -> Result<String, &'static str> {
    let [path, extension] = ["path", "ext"].map(|key| args[key].as_str().unwrap_or_default());
    let whole = match (args["web"] == true, args["trigger"] == true) {
        (true, true) => return Err("triggers are not allowed for web actions."),
        (true, _) if !["", ".html", ".http", ".json", ".svg", ".text"].contains(&extension) => {
            return Err(r#"extension for web action must be one of [".html", ".http", ".json", ".svg", ".text"]."#);
        }
        (true, _) if path.is_empty() => format!("web/{caller}"),
        (true, _) => format!("web/{caller}/{}{path}{extension}", if path.contains('/') { "" } else { "default/" }),
        (_, true) if path.contains('/') => return Err("triggers are not allowed in packages."),
        (_, true) => format!("namespaces/{caller}/triggers/{path}"),
        _ => format!("namespaces/{caller}/actions/{path}"),
    };
    Ok(whole.trim_end_matches('/').to_owned())
}

/// A string as it is, and any other value as JSON.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_utilities_answer_as_those_of_openwhisks_catalog() {
        for (name, params, result) in [
            ("echo", r#"{"n":116823409876543210987}"#, r#"{"n":116823409876543210987}"#),
            ("cat", r#"{"lines":["a",1]}"#, r#"{"lines":["a",1],"payload":"a\n1"}"#),
            ("split", r#"{"payload":"a\r\nb\n"}"#, r#"{"lines":["a","b",""],"payload":"a\r\nb\n"}"#),
            ("split", r#"{"payload":"a,b","separator":","}"#, r#"{"lines":["a","b"],"payload":"a,b"}"#),
            ("sort", r#"{"lines":[9,10]}"#, r#"{"length":2,"lines":[10,9]}"#),
            ("head", r#"{"lines":[1,2]}"#, r#"{"lines":[1],"num":1}"#),
            ("smash", r#"{"$fieldName":"a","b":1.0}"#, r#"{"a":{"b":1.0}}"#),
            ("namespace", "{}", r#"{"namespace":"shop"}"#),
            ("hosturl", r#"{"path":"a","web":true,"ext":".json"}"#, r#"{"url":"H/api/v1/web/shop/default/a.json"}"#),
            ("hosturl", r#"{"trigger":true}"#, r#"{"url":"H/api/v1/namespaces/shop/triggers"}"#),
        ] {
            assert_eq!(utility(name, params, "shop", "H").as_deref(), Ok(result));
        }
    }
}
