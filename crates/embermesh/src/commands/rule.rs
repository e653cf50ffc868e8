//! `rule create|update|enable|disable|get|list|delete`.

use std::fmt;

use serde::Deserialize;
use serde_json::json;

use super::{CommandError, Exit, Parts, page};
use crate::commands::cli::trigger::{NameArgs, RuleArgs, RuleCommand};
use crate::commands::client::{Client, encoded};
use crate::commands::output::Output;

#[derive(Deserialize)]
struct Rule {
    namespace: String,
    name: String,
    trigger: Path,
    action: Path,
    status: String,
}

#[derive(Deserialize)]
pub(super) struct Path {
    path: String,
    name: String,
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.path, self.name)
    }
}

pub(super) async fn run(client: &Client, command: RuleCommand, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let body = |args: &RuleArgs| json!({"trigger": args.trigger.absolute(), "action": args.action.absolute()});
    let (done, answer) = match command {
        RuleCommand::Create(args) => ("created ", client.put(&path(&args.rule), &body(&args)).await?),
        RuleCommand::Update(args) => {
            // Overwriting would create a rule that does not exist.
            let before: Parts = client.get(&path(&args.rule)).await?.parse()?;
            let answer = client.put(&format!("{}?overwrite=true", path(&args.rule)), &body(&args)).await?;
            before.tell_removed(&answer.parse()?, &format!("rule {}", args.rule.name), output);
            ("updated ", answer)
        }
        RuleCommand::Enable(rule) => ("", client.post(&path(&rule), &json!({"status": "active"})).await?),
        RuleCommand::Disable(rule) => ("", client.post(&path(&rule), &json!({"status": "inactive"})).await?),
        RuleCommand::Get(rule) => ("", client.get(&path(&rule)).await?),
        RuleCommand::Delete(rule) => ("deleted ", client.delete(&path(&rule)).await?),
        RuleCommand::List(args) => {
            let row = |it: Rule| {
                vec![format!("{}/{}", it.namespace, it.name), it.trigger.to_string(), it.action.to_string(), it.status]
            };
            let if_none = "there are no rules; `embermesh rule create NAME TRIGGER ACTION` makes one";
            page::list(
                client,
                (&all(&args.place.namespace), &args),
                &["RULE", "TRIGGER", "ACTION", "STATUS"],
                row,
                if_none,
                output,
            )
            .await?;
            return Ok(Exit::Ok);
        }
    };
    let Rule { namespace, name, trigger, action, status } = answer.parse()?;
    output.answer(&answer.body, || format!("{done}rule {namespace}/{name}: {trigger} → {action} ({status})"))?;
    Ok(Exit::Ok)
}

fn all(namespace: &str) -> String {
    format!("/api/v1/namespaces/{}/rules", encoded(namespace))
}

fn path(NameArgs { name }: &NameArgs) -> String {
    format!("{}/{}", all(&name.namespace), encoded(&name.name))
}
