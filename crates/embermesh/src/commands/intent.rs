//! `pause` and `remove` by hand, `veto`, `release`.

use std::time::Duration;

use embermesh_types::mesh_api::{IntentOutcome, IntentRequest, VetoRequest};
use hyper::{Method, StatusCode};

use super::error::HintOn;
use super::{CommandError, Exit, mesh};
use crate::commands::cli::{Format, IntentArgs, ReleaseArgs, VetoArgs};
use crate::commands::client::{Answer, Client, encoded};
use crate::commands::output::{Output, details, human_duration};

/// Covers the veto window (1 s by default), the engine operation, and any runs that a removal must wait for.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(60);

/// `pause` or `remove`: opens an intent and shows how it ended.
pub(super) async fn open(
    client: &Client,
    kind: &str,
    args: &IntentArgs,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let path = format!("/mesh/v1/containers/{}/{kind}", encoded(&args.container_id.to_string()));
    let body = IntentRequest { force: args.force };
    let deadline = OUTCOME_TIMEOUT + client.deadline();
    let answer = client.send(Method::POST, &path, Some(&body), deadline).await?;
    let outcome = match (answer.status, answer.parse::<IntentOutcome>()) {
        // A 409 carries either the intent's outcome or the reason why no intent was opened.
        (StatusCode::OK | StatusCode::CONFLICT, Ok(outcome)) => outcome,
        (_, parsed) => {
            answer.clone().ok().hint_on(StatusCode::NOT_FOUND, || {
                "`embermesh containers --all-nodes` shows the containers; only the owner can pause or remove a \
                 container: ask that node, with --api"
                    .to_owned()
            })?;
            parsed?
        }
    };
    output.answer(&answer.body, || outcome_details(&outcome))?;
    let done = matches!(outcome.outcome.as_str(), "committed" | "retired");
    Ok(if done { Exit::Ok } else { Exit::Conflict })
}

pub(super) async fn veto(client: &Client, args: &VetoArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let path = format!("/mesh/v1/intents/{}/veto", encoded(&args.intent_id.to_string()));
    let hold_ms = args.hold.map(|hold| u64::try_from(hold.as_millis()).unwrap_or(u64::MAX));
    let answer = client.post(&path, &VetoRequest { hold_ms }).await;
    let answer = answer.hint_on(StatusCode::NOT_FOUND, || {
        "`embermesh intents` shows the open intents; each stays open for its window only".to_owned()
    })?;
    let hold = args
        .hold
        .map_or_else(|| "as long as the mesh allows".to_owned(), |hold| format!("{} at most", human_duration(hold)));
    confirm(&answer, output, || format!("vetoed intent {}, to hold for {hold}", args.intent_id))
}

pub(super) async fn release(
    client: &Client,
    args: &ReleaseArgs,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let path = format!("/mesh/v1/leases/{}/release", encoded(&args.lease_id.to_string()));
    let answer = client.send(Method::POST, &path, None::<&()>, client.deadline()).await?.ok();
    let answer = answer.hint_on(StatusCode::NOT_FOUND, || {
        "`embermesh leases` shows the leases; an unused lease expires after some seconds".to_owned()
    })?;
    confirm(&answer, output, || format!("released lease {}", args.lease_id))
}

/// Prints a confirmation. In JSON format, an empty response prints nothing.
pub(super) fn confirm(
    answer: &Answer,
    output: &mut Output<'_>,
    text: impl FnOnce() -> String,
) -> Result<Exit, CommandError> {
    if output.format == Format::Table || !answer.body.is_empty() {
        output.answer(&answer.body, text)?;
    }
    Ok(Exit::Ok)
}

fn outcome_details(outcome: &IntentOutcome) -> String {
    let mut rows = vec![("container", outcome.container_id.clone())];
    if !outcome.intent_id.is_empty() {
        rows.push(("intent", outcome.intent_id.clone()));
    }
    rows.push(("kind", outcome.kind.clone()));
    rows.push(("outcome", outcome.outcome.clone()));
    if !outcome.reason.is_empty() {
        rows.push(("reason", outcome.reason.clone()));
    }
    rows.push(("vetoes", mesh::veto_list(&outcome.vetoes)));
    details(rows)
}
