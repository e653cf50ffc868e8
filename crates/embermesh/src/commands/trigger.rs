//! `trigger create|update|fire|get|list|delete`.

use std::collections::BTreeMap;

use embermesh_types::action::KeyValue;
use embermesh_types::annotations::FEED;
use hyper::StatusCode;
use serde::Deserialize;

use super::parameters::Parameters;
use super::rule::Path;
use super::{CommandError, Exit, Parts, invoke, metadata, page, referrers};
use crate::commands::cli::trigger::{NameArgs, TriggerArgs, TriggerCommand};
use crate::commands::client::{Client, encoded};
use crate::commands::output::{Output, details, utc};

#[derive(Deserialize)]
struct Trigger {
    namespace: String,
    name: String,
    #[serde(default)]
    parameters: Vec<KeyValue>,
    annotations: Vec<KeyValue>,
    #[serde(default)]
    rules: BTreeMap<String, Rule>,
    updated: u64,
}

#[derive(Deserialize)]
struct Rule {
    action: Path,
    status: String,
}

pub(super) async fn run(
    client: &Client,
    command: TriggerCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let (done, answer) = match command {
        TriggerCommand::Create(TriggerArgs { trigger, params }) => {
            let body = BTreeMap::from([("parameters", Parameters::replacing(&params, output)?)]);
            (Some("created"), client.put(&path(&trigger), &body).await?)
        }
        TriggerCommand::Update(TriggerArgs { trigger, params }) => {
            let nothing = || CommandError::Usage(format!("nothing to update in {}: give --param", trigger.name));
            let body = BTreeMap::from([("parameters", Parameters::replacing(&params, output)?.ok_or_else(nothing)?)]);
            // Overwriting would create a trigger that does not exist.
            let before: Parts = client.get(&format!("{}?inherit=false", path(&trigger))).await?.parse()?;
            let answer = client.put(&format!("{}?overwrite=true", path(&trigger)), &body).await?;
            before.tell_removed(&answer.parse()?, &format!("trigger {}", trigger.name), output);
            (Some("updated"), answer)
        }
        TriggerCommand::Delete(trigger) => {
            let answer = client.delete(&path(&trigger)).await?;
            referrers::tell_of_deleted(client, "trigger", &trigger.name, output).await;
            (Some("deleted"), answer)
        }
        TriggerCommand::Get(trigger) => (None, client.get(&path(&trigger)).await?),
        TriggerCommand::Fire(TriggerArgs { trigger, params }) => {
            let answer = client.post(&path(&trigger), &Parameters::of(&params, output)?.object()).await?;
            match answer.status {
                StatusCode::NO_CONTENT => {
                    output.answer(b"{}", || format!("nothing ran: {} has no active rule", trigger.name))?
                }
                _ => invoke::show_accepted(&answer, &trigger.name.namespace, output)?,
            }
            return Ok(Exit::Ok);
        }
        TriggerCommand::List(args) => {
            let row = |it: Trigger| vec![it.full_name(), it.feed().unwrap_or("-".to_owned()), utc(it.updated)];
            let if_none = "there are no triggers; `embermesh trigger create NAME` makes one";
            page::list(
                client,
                (&all(&args.place.namespace), &args),
                &["TRIGGER", "FEED", "UPDATED"],
                row,
                if_none,
                output,
            )
            .await?;
            return Ok(Exit::Ok);
        }
    };
    let trigger: Trigger = answer.parse()?;
    output.answer(&answer.body, || {
        done.map_or_else(|| trigger.details(), |done| format!("{done} trigger {}", trigger.full_name()))
    })?;
    if let Some(feed) = trigger.feed().filter(|_| done.is_some()) {
        output.remark(&format!("note: its feed {feed} was not told, which `wsk trigger` would do"));
    }
    Ok(Exit::Ok)
}

impl Trigger {
    fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    fn feed(&self) -> Option<String> {
        self.annotations.iter().find(|annotation| annotation.key == FEED).map(|annotation| annotation.value.to_text())
    }

    fn details(&self) -> String {
        let rules =
            self.rules.iter().map(|(name, Rule { action, status })| ("rule", format!("{name} → {action} ({status})")));
        let own = [
            ("trigger", self.full_name()),
            ("parameters", metadata::shown(&self.parameters)),
            ("annotations", metadata::shown(&self.annotations)),
            ("updated", utc(self.updated)),
        ];
        details(own.into_iter().chain(rules))
    }
}

fn all(namespace: &str) -> String {
    format!("/api/v1/namespaces/{}/triggers", encoded(namespace))
}

fn path(NameArgs { name }: &NameArgs) -> String {
    format!("{}/{}", all(&name.namespace), encoded(&name.name))
}
