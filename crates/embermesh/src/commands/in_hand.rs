//! Calls that have not ended: `activation cancel`, and following their logs.

use std::io;
use std::time::Duration;

use embermesh_types::mesh_api::{Cancelled, LogTail};
use serde_json::json;
use tokio::time::sleep;

use super::activation::namespace_of;
use super::{CommandError, Exit};
use crate::commands::cli::action::CancelArgs;
use crate::commands::client::{Client, ClientError, encoded};
use crate::commands::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node may be busy, or between a run and its record.
const MOST_FAILURES_IN_A_ROW: u32 = 4;

pub(super) async fn cancel(client: &Client, args: &CancelArgs, output: &mut Output<'_>) -> Result<Exit, CommandError> {
    let namespace = namespace_of(&args.place, args.name.as_ref());
    let calls = json!({"activation": args.activation_id, "action": args.name.as_ref().map(|action| &action.name)});
    let answer = client.post(&format!("/mesh/v1/namespaces/{}/cancel", encoded(namespace)), &calls).await?;
    let Cancelled { waiting, running, errors } = answer.parse()?;
    if let (Some(id), 0, true) = (&args.activation_id, waiting + running, errors.is_empty()) {
        return Err(CommandError::Conflict(match tail(client, namespace, id, 0).await?.ended {
            true => format!("activation {id} has ended already"),
            false => format!(
                "activation {id} is on its way between nodes, or a sequence: try again, or cancel its component"
            ),
        }));
    }
    output.answer(&answer.body, || format!("cancelled: {waiting} waiting, {running} running"))?;

    errors.iter().for_each(|error| output.remark(&format!("error: calls may go on: {error}")));
    Ok(if errors.is_empty() { Exit::Ok } else { Exit::Unavailable })
}

/// Hands each line to `print`, until the activation has ended.
pub(super) async fn follow(
    client: &Client,
    namespace: &str,
    id: &str,
    mut print: impl FnMut(&str) -> io::Result<()>,
) -> Result<(), CommandError> {
    let (mut seen, mut failures) = (0, 0);
    loop {
        match tail(client, namespace, id, seen).await {
            Ok(LogTail { logs, ended, .. }) => {
                logs.iter().try_for_each(|line| print(line))?;
                if ended {
                    return Ok(());
                }
                (seen, failures) = (seen + logs.len(), 0);
            }
            Err(_) if failures < MOST_FAILURES_IN_A_ROW => failures += 1,
            Err(error) => return Err(error.into()),
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn tail(client: &Client, namespace: &str, id: &str, skip: usize) -> Result<LogTail, ClientError> {
    client.get(&format!("/mesh/v1/namespaces/{}/logs/{id}?skip={skip}", encoded(namespace))).await?.parse()
}
