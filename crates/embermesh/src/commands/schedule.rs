//! `schedule create|update|list|get|pause|resume|run|move|delete`.

use embermesh_core::schedule::{Fate, Miss, Policy};
use embermesh_types::event_api::{ScheduleBody, ScheduleView, Timing};
use serde_json::json;

use super::parameters::Parameters;
use super::{CommandError, Exit, Parts, invoke, metadata, page};
use crate::commands::cli::schedule::{ChangeArgs, ScheduleCommand};
use crate::commands::cli::trigger::NameArgs;
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, details, table, utc};

pub(super) const HEADINGS: [&str; 8] = ["SCHEDULE", "TARGET", "WHEN", "NEXT", "LAST", "OUTCOME", "MISSES", "NODE"];
pub(super) const STOPPED: &str = "/mesh/v1/stopped-schedules";

pub(super) async fn run(
    client: &Client,
    command: ScheduleCommand,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let update = async |name: &ActionName, body: ScheduleBody| {
        client.put(&format!("{}?overwrite=true", path_of(name)), &body).await
    };
    let paused = |paused| ScheduleBody { paused: Some(paused), ..ScheduleBody::default() };
    match command {
        ScheduleCommand::Create { change, target } => {
            let body = body(&change, Some(target), Timing::default(), output)?;
            show("created", &client.put(&path_of(&change.schedule.name), &body).await?, output)?;
        }
        ScheduleCommand::Update { change, target } => {
            let (name, before) = (&change.schedule.name, stored(client, &change.schedule.name).await?);
            let parts = Parts::of(&before);
            let answer = update(name, body(&change, target, before.timing.unwrap_or_default(), output)?).await?;
            let after = client.get(&format!("{}?inherit=false", path_of(name))).await;
            parts.tell_missing_in(after, &format!("schedule {name}"), output);
            show("updated", &answer, output)?;
        }
        ScheduleCommand::Pause(NameArgs { name }) => show("paused", &update(&name, paused(true)).await?, output)?,
        ScheduleCommand::Resume(NameArgs { name }) => show("resumed", &update(&name, paused(false)).await?, output)?,
        ScheduleCommand::Run(NameArgs { name }) => {
            invoke::show_accepted(
                &client.post(&format!("{}/run", path_of(&name)), &json!({})).await?,
                &name.namespace,
                output,
            )?;
        }
        ScheduleCommand::Move { name, .. } => move_here(client, name, output).await?,
        ScheduleCommand::Delete(NameArgs { name }) => {
            client.delete(&path_of(&name)).await?;
            output
                .answer(json!({"deleted": name.name}).to_string().as_bytes(), || format!("deleted schedule {name}"))?;
        }
        ScheduleCommand::Get(NameArgs { name }) => {
            let answer = client.get(&path_of(&name)).await?;
            // A key without the right to write sees no parameters.
            let (view, body) = (answer.parse::<ScheduleView>()?, stored(client, &name).await.unwrap_or_default());
            output.answer(&answer.body, || describe(&view, &body))?;
            view.warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
        }
        ScheduleCommand::List(args) => {
            let if_none = "there are no schedules; `embermesh schedule create NAME ACTION --every 1h` makes one";
            page::list(
                client,
                (&path(&args.place.namespace, ""), &args),
                &HEADINGS,
                |view| row(&view),
                if_none,
                output,
            )
            .await?;
        }
    }
    Ok(Exit::Ok)
}

pub(crate) fn path(namespace: &str, name: &str) -> String {
    format!("/mesh/v1/namespaces/{}/schedules/{}", encoded(namespace), encoded(name))
}

pub(super) fn row(view: &ScheduleView) -> Vec<String> {
    let (last, outcome) = view.last.as_ref().map_or(("-", "-"), |last| (&last.at, last.fate.name()));
    let (name, misses) = (format!("{}/{}", view.namespace, view.name), counts(view, |fate| fate != Fate::Success));
    [
        &name,
        &view.target,
        &view.when,
        view.next.first().unwrap_or(&view.state),
        last,
        outcome,
        &misses,
        view.node.as_deref().unwrap_or("-"),
    ]
    .map(str::to_owned)
    .into()
}

fn path_of(name: &ActionName) -> String {
    path(&name.namespace, &name.name)
}

async fn stored(client: &Client, name: &ActionName) -> Result<ScheduleBody, CommandError> {
    Ok(client.get(&format!("{}?inherit=false", path_of(name))).await?.parse()?)
}

/// Without a name, moves all that are stopped.
async fn move_here(client: &Client, name: Option<ActionName>, output: &mut Output<'_>) -> Result<(), CommandError> {
    let paths = match name {
        Some(name) => vec![path_of(&name)],
        None => client
            .get(STOPPED)
            .await?
            .parse::<Vec<ScheduleView>>()?
            .iter()
            .map(|it| path(&it.namespace, &it.name))
            .collect(),
    };
    if paths.is_empty() {
        output.remark("no schedule is stopped");
    }
    for path in paths {
        show("moved", &client.post(&format!("{path}/move"), &json!({})).await?, output)?;
    }
    Ok(())
}

fn body(
    args: &ChangeArgs,
    target: Option<ActionName>,
    mut timing: Timing,
    output: &mut Output<'_>,
) -> Result<ScheduleBody, CommandError> {
    let ChangeArgs { cron, every, at, timezone, start, stop, .. } = args.clone();
    if cron.is_some() || every.is_some() || at.is_some() {
        (timing.cron, timing.every, timing.at) = (cron, every, at);
    }
    for (field, given) in [(&mut timing.timezone, timezone), (&mut timing.start, start), (&mut timing.stop, stop)] {
        *field = given.or(field.take()).filter(|value| value != "none");
    }
    Ok(ScheduleBody {
        target: target.as_ref().map(ActionName::absolute),
        timing: Some(timing),
        missed: serde_json::from_value(json!(args.missed)).ok(),
        catch_up: args.catch_up,
        overlap: serde_json::from_value(json!(args.overlap)).ok(),
        parameters: Parameters::replacing(&args.params, output)?,
        ..ScheduleBody::default()
    })
}

fn show(done: &str, answer: &Answer, output: &mut Output<'_>) -> Result<(), CommandError> {
    let ScheduleView { namespace, name, next, problem, warnings, .. } = answer.parse()?;
    let fires = if next.is_empty() { String::new() } else { format!("; it fires next at\n  {}", next.join("\n  ")) };
    output.answer(&answer.body, || format!("{done} schedule {namespace}/{name}{fires}"))?;
    problem.iter().for_each(|problem| output.remark(&format!("warning: it is stopped: {problem}")));
    warnings.iter().for_each(|warning| output.remark(&format!("warning: {warning}")));
    Ok(())
}

fn describe(view: &ScheduleView, body: &ScheduleBody) -> String {
    let (Policy { missed, catch_up, overlap }, backup) = (view.policy, view.backup.as_deref().unwrap_or("none"));
    let rows = [
        ("schedule", Some(format!("{}/{}", view.namespace, view.name))),
        ("target", Some(view.target.clone())),
        ("parameters", body.parameters.as_deref().map(metadata::shown)),
        ("when", Some(view.when.clone())),
        ("options", Some(format!("--missed {missed:?} --catch-up {catch_up} --overlap {overlap:?}").to_lowercase())),
        ("state", Some(view.state.clone())),
        ("problem", view.problem.clone()),
        ("node", view.node.as_ref().map(|node| format!("{node} (backup: {backup})"))),
        ("next", Some(view.next.join(", "))),
        ("running", Some(view.running.join(", "))),
        ("queued", (view.queued > 0).then(|| view.queued.to_string())),
        (
            "last",
            view.last
                .as_ref()
                .map(|last| format!("{}: {} (activation {})", last.at, last.fate.name(), last.activation_id)),
        ),
        ("ticks", Some(counts(view, |_| true))),
    ];
    let about =
        details(rows.into_iter().filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?))));
    let miss = |miss: &Miss| {
        vec![
            utc(miss.first_ms),
            utc(miss.last_ms),
            miss.ticks.to_string(),
            format!("{}: {}", miss.fate.name(), reason(miss)),
        ]
    };
    match view.misses.is_empty() {
        true => about,
        false => format!(
            "{}\n\n{}",
            about.trim_end(),
            table(&["MISSED FROM", "TO", "TICKS", "REASON"], view.misses.iter().map(miss))
        ),
    }
}

fn counts(view: &ScheduleView, wanted: impl Fn(Fate) -> bool) -> String {
    let counts =
        view.counts.iter().filter(|(fate, _)| wanted(**fate)).map(|(fate, ticks)| format!("{ticks} {}", fate.name()));
    counts.reduce(|all, more| format!("{all}, {more}")).unwrap_or("-".to_owned())
}

fn reason(miss: &Miss) -> &str {
    match miss.fate {
        Fate::Late => "no node could fire in time",
        Fate::Clock => "the clock jumped ahead",
        Fate::Overlap => "an earlier tick had not ended",
        Fate::Changed => "not known to have fired when the schedule was paused, changed or moved",
        _ => &miss.detail,
    }
}
