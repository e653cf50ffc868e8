//! Shows the output of a release command, or what a stack's start says, while the deployment is under way.

use std::pin::pin;
use std::time::Duration;

use embermesh_engine::service::{NOT_READY, RUN_ON};
use embermesh_types::mesh_api::ServiceLog;
use embermesh_types::service::RELEASE_PREFIX;
use embermesh_types::stack::WARNING;
use tokio::time::sleep;

use crate::commands::cli::values::ActionName;
use crate::commands::client::{Client, encoded};
use crate::commands::output::{Output, visible};
use crate::commands::service_logs;

const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Also shows what the server's start is waiting for afterwards.
pub(super) async fn with_output<T>(
    deployment: impl Future<Output = T>,
    client: &Client,
    name: &ActionName,
    output: &mut Output<'_>,
) -> T {
    let path = service_logs::path(name);
    let read = async |after: &str| client.get(&format!("{path}&after={}", encoded(after))).await.ok()?.parse().ok();
    let mut next = read("").await.map(|earlier: ServiceLog| earlier.next).unwrap_or_default();
    let mut deployment = pin!(deployment);
    loop {
        let look = async {
            sleep(LOOK_EVERY).await;
            read(&next).await
        };
        let (outcome, log) = tokio::select! {
            outcome = &mut deployment => (Some(outcome), read(&next).await),
            log = look => (None, log),
        };
        if let Some(log) = log {
            let lines = log.lines.iter().map(|line| &line.text);
            let shown = lines.filter(|text| {
                [RELEASE_PREFIX, NOT_READY, RUN_ON, WARNING].iter().any(|start| text.starts_with(start))
            });
            shown.for_each(|text| output.remark(&visible(text)));
            next = log.next;
        }
        if let Some(outcome) = outcome {
            return outcome;
        }
    }
}
