//! `invoke`: runs an action, waits for its activation and shows the record or the result.

use std::time::Duration;

use bytes::Bytes;
use embermesh_types::trace::TraceParent;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout_at};

use super::activation::{self, Record};
use super::error::HintOn;
use super::parameters::Parameters;
use super::{CommandError, Exit, action, in_hand};
use crate::commands::cli::{Format, InvokeArgs};
use crate::commands::client::{Answer, Client, ClientError};
use crate::commands::output::{Output, human_duration};

/// The longest that a node keeps a blocking call open.
const MAX_BLOCKING: Duration = Duration::from_secs(60);
/// A call tells its id only with its answer, so `--logs` asks for a 202 after this time.
const BEFORE_FOLLOWING: Duration = Duration::from_millis(500);
const FIRST_POLL: Duration = Duration::from_millis(100);
const SLOWEST_POLL: Duration = Duration::from_secs(2);

pub(super) async fn run(client: &Client, args: InvokeArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let parameters = Parameters::of(&args.params, output)?.object();
    let path = action::path(&args.name);
    let namespace = args.name.namespace.as_str();
    if args.no_wait {
        let path = format!("{path}?blocking=false");
        let answer = client.post(&path, &parameters).await;
        let answer = answer.hint_on(StatusCode::NOT_FOUND, action::no_action_hint)?;
        show_accepted(&answer, namespace, output)?;
        return Ok(Exit::Ok);
    }

    let until = Instant::now() + args.deadline;
    let blocking = args.deadline.min(if args.logs { BEFORE_FOLLOWING } else { MAX_BLOCKING });
    let trace_id = uuid::Uuid::new_v4().as_u128();
    let client = &client.clone().with_trace(args.trace.then_some(TraceParent {
        trace_id,
        span_id: trace_id as u64,
        is_sampled: true,
    }));
    let path = format!("{path}?blocking=true&result=false&timeout={}", blocking.as_millis().max(1));
    let answer = client.send(Method::POST, &path, Some(&parameters), blocking + client.deadline()).await?;
    // The record of a shared action is in the caller's namespace.
    let named = answer.parse::<Accepted>().ok().and_then(|accepted| accepted.namespace).filter(|_| namespace != "_");
    let namespace = named.as_deref().unwrap_or(namespace);
    let outcome = outcome(answer).hint_on(StatusCode::NOT_FOUND, action::no_action_hint)?;
    let (id, logs_until) = match &outcome {
        Outcome::Ended(record, _) => (&record.activation_id, Instant::now() + client.deadline()),
        Outcome::Running(id) => {
            // Print the id now, so that a user who interrupts the wait can fetch the record later.
            output.remark(&format!("activation {id} has not ended yet; waiting for it to end"));
            (id, until)
        }
    };
    let print = |line: &str| {
        output.remark(line);
        Ok(())
    };
    if args.logs
        && let Ok(Err(error)) = timeout_at(logs_until, in_hand::follow(client, namespace, id, print)).await
    {
        output.remark(&format!("note: the log can't be followed: {error}"));
    }
    match outcome {
        Outcome::Ended(record, body) => show(&args, &record, &body, output),
        Outcome::Running(id) => {
            if let Some((record, body)) = poll(client, namespace, &id, until).await? {
                return show(&args, &record, &body, output);
            }
            let waited = human_duration(args.deadline);
            output.remark(&format!("error: activation {id} has not ended within {waited}"));
            let later = activation::command("get", namespace, &id);
            output.remark(&format!("hint: the activation continues; ask later with {later}"));
            Ok(Exit::Unavailable)
        }
    }
}

pub(super) fn show_accepted(answer: &Answer, namespace: &str, output: &mut Output<'_>) -> Result<(), CommandError> {
    let Accepted { activation_id: id, namespace: named } = answer.parse()?;
    output.answer(&answer.body, || id.clone())?;
    output.remark(&format!(
        "accepted; its outcome: {}",
        activation::command("get", named.as_deref().unwrap_or(namespace), &id)
    ));
    Ok(())
}

#[derive(Debug, Deserialize)]
struct Accepted {
    #[serde(rename = "activationId")]
    activation_id: String,
    namespace: Option<String>,
}

#[derive(Debug)]
enum Outcome {
    Ended(Box<Record>, Bytes),
    Running(String),
}

/// A 200 carries a record. A 500 or 502 carries either the record of a failed activation or a plain error.
fn outcome(answer: Answer) -> Result<Outcome, ClientError> {
    match answer.status.as_u16() {
        202 => Ok(Outcome::Running(answer.parse::<Accepted>()?.activation_id)),
        200 => Ok(Outcome::Ended(Box::new(answer.parse()?), answer.body)),
        500 | 502 => match answer.parse::<Record>() {
            Ok(record) => Ok(Outcome::Ended(Box::new(record), answer.body)),
            Err(_) => Err(answer.into_error()),
        },
        _ => Err(answer.into_error()),
    }
}

/// Polls for the record until the deadline. The record exists only after the activation has ended.
async fn poll(
    client: &Client,
    namespace: &str,
    id: &str,
    until: Instant,
) -> Result<Option<(Record, Bytes)>, CommandError> {
    let mut pause = FIRST_POLL;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(None);
        }
        sleep(pause.min(left)).await;
        pause = (pause * 2).min(SLOWEST_POLL);
        match client.get(&activation::path(namespace, id)).await {
            Ok(answer) => return Ok(Some((answer.parse()?, answer.body))),
            Err(e) if e.status() == Some(StatusCode::NOT_FOUND) => {}
            Err(e) if matches!(e.status().map(|s| s.as_u16()), Some(429 | 503)) => {}
            Err(e) => {
                let later = activation::command("get", namespace, id);
                let hint = format!("activation {id} may still be running; ask later with {later}");
                return Err(CommandError::Hinted(e, hint));
            }
        }
    }
}

fn show(args: &InvokeArgs, record: &Record, body: &Bytes, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    if args.result {
        output.line(&activation::result_text(record.response.result.as_ref()))?;
    } else {
        output.answer(body, || activation::record_details(record))?;
    }
    if args.trace {
        output.remark(record.time_line().as_deref().unwrap_or("note: there is no trace: the node has restarted"));
    }
    if record.response.success {
        return Ok(Exit::Ok);
    }
    let id = &record.activation_id;
    if args.result || output.format == Format::Json {
        let at = record.node().map(|node| format!(" (on node {node})")).unwrap_or_default();
        output.remark(&format!("error: activation {id} failed: {}{at}", record.response.status));
    }
    if record.ran() && !args.logs {
        let logs = activation::command("logs", &args.name.namespace, id);
        output.remark(&format!("hint: {logs} shows the activation's log"));
    }
    Ok(Exit::Failure)
}
