//! `action logs`.

use std::time::Duration;

use embermesh_host::clock::utc;
use embermesh_types::json::Json;
use embermesh_types::mesh_api::ServiceLog;
use tokio::time::sleep;

use super::{CommandError, Exit};
use crate::commands::cli::values::ActionName;
use crate::commands::client::{Client, encoded};
use crate::commands::output::Output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(
    client: &Client,
    name: &ActionName,
    follow: bool,
    output: &mut Output<'_>,
) -> Result<Exit, CommandError> {
    let path = path(name);
    let mut last = ServiceLog::default();
    loop {
        let log: ServiceLog = client.get(&format!("{path}&after={}", encoded(&last.next))).await?.parse()?;
        for line in &log.lines {
            let text = format!("{} {} {}", utc(line.time_us / 1000), line.container, line.text);
            output.answer_lines(Json::of(line).get().as_bytes(), &[text])?;
        }
        for error in log.errors.iter().filter(|error| !last.errors.contains(error)) {
            output.remark(&format!("lines may be missing: {error}"));
        }
        if !follow {
            return Ok(if log.errors.is_empty() { Exit::Ok } else { Exit::Unavailable });
        }
        last = log;
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn path(name: &ActionName) -> String {
    format!("/mesh/v1/namespaces/{}/logs?service={}", encoded(&name.namespace), encoded(&name.name))
}
