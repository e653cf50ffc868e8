//! The example that logs its runs to a file, so that they can be verified even if the response is lost.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::time::Duration;

use serde_json::{Map, Value};

use super::{Place, now_us, number, proof};
use crate::Context;
use crate::sdk::{ActionError, Outcome};

/// Appends a `begin` line to `file`, sleeps for `ms`, and appends an `end` line. Each line is a JSON object that
/// includes the parameter `n`. Without `file`, nothing is written.
pub(super) async fn note(place: &Place, context: &Context, params: &Value) -> Result<Outcome, ActionError> {
    let file = params.get("file").and_then(Value::as_str);
    let n = params.get("n").cloned().unwrap_or_default();
    let line = |event: &str| {
        let mut line = proof(place, context);
        line.insert("n".to_owned(), n.clone());
        line.insert("event".to_owned(), event.into());
        line.insert("at_us".to_owned(), now_us().into());
        line
    };
    let begin = line("begin");
    if let Some(file) = file {
        append(file, &begin).map_err(|error| ActionError::failed(format!("{file} can't be written: {error}")))?;
    }
    tokio::time::sleep(Duration::from_millis(number(params, "ms", 0))).await;
    if let Some(file) = file {
        append(file, &line("end")).map_err(|error| ActionError::failed(format!("{file} can't be written: {error}")))?;
    }
    Ok(Outcome::Result(Value::Object(begin)))
}

/// Uses a single write, so that lines of several containers don't interleave.
fn append(file: &str, line: &Map<String, Value>) -> io::Result<()> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    OpenOptions::new().append(true).create(true).open(file)?.write_all(&text)
}
