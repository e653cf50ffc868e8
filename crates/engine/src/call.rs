//! One request to a container, for any engine. Classifies the outcome if the container exits during the request.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::http::{Answer, CallError, Client, Connecting};
use crate::{ContainerSpec, EngineError, Reply};

/// A container's own errors may have this size, however small results have to be.
const MAX_ERROR_BYTES: usize = 1 << 20;
/// How long an interpreter may take to start.
const PREPARE: Duration = Duration::from_secs(20);
/// How long to wait for a response that the container wrote before it exited.
const LAST_ANSWER: Duration = Duration::from_millis(100);
/// How long to wait for the exit reason after a connection breaks. The break is noticed before the exit.
const END_NOTICE: Duration = Duration::from_secs(1);

/// The size of the largest answer that is read from a container.
pub(super) fn max_answer_bytes(spec: &ContainerSpec) -> usize {
    spec.max_result_bytes.max(MAX_ERROR_BYTES)
}

/// Sends `body` once. `ended` holds the exit reason as soon as the container has exited.
pub(super) async fn post(
    client: &Client,
    ended: &SetOnce<String>,
    path: &'static str,
    body: Bytes,
    deadline: Duration,
    connecting: Connecting,
) -> Result<Answer, EngineError> {
    if let Some(reason) = ended.get() {
        return Err(died_before(path, reason));
    }
    let mut call = pin!(client.post(path, body, deadline, connecting));
    let outcome = tokio::select! {
        biased;
        outcome = &mut call => outcome,
        reason = ended.wait() => Box::pin(last_answer(call, reason)).await?,
    };
    match outcome {
        Ok(answer) => Ok(answer),
        Err(error) => Err(Box::pin(classify(error, path, ended)).await),
    }
}

/// `POST /prepare`. `env` has the variables that may differ between a cell and its action's container.
pub(super) async fn prepare(
    client: &Client,
    ended: &SetOnce<String>,
    spec: &ContainerSpec,
    env: &[String],
) -> Result<(), EngineError> {
    client.keep_idle(spec.concurrency as usize + 1);
    let env: BTreeMap<_, _> = env.iter().filter_map(|variable| variable.split_once('=')).collect();
    let body = serde_json::json!({"concurrency": spec.concurrency, "env": env}).to_string();
    let reply = post(client, ended, "/prepare", body.into(), PREPARE, Connecting::Once).await?.reply;
    match reply.status {
        200 => Ok(()),
        404 => Err(EngineError::Refused("the image has an older Embermesh in it: build it again".to_owned())),
        _ => Err(EngineError::Refused(String::from_utf8_lossy(&reply.body).into_owned())),
    }
}

async fn last_answer<F: Future>(call: F, reason: &str) -> Result<F::Output, EngineError> {
    timeout(LAST_ANSWER, call).await.map_err(|_| EngineError::Died(reason.to_owned()))
}

async fn classify(error: CallError, path: &str, ended: &SetOnce<String>) -> EngineError {
    match error {
        CallError::Timeout(after) => EngineError::Timeout(after),
        CallError::TooLarge { limit } => EngineError::TooLarge { limit },
        CallError::NotBegun(_) => EngineError::Refused(error.to_string()),
        CallError::NotSent(_) => match timeout(END_NOTICE, ended.wait()).await {
            Ok(reason) => died_before(path, reason),
            Err(_) => EngineError::Refused(error.to_string()),
        },
        CallError::Lost(_) => match timeout(END_NOTICE, ended.wait()).await {
            Ok(reason) => EngineError::Died(reason.clone()),
            Err(_) => EngineError::Indeterminate(error.to_string()),
        },
    }
}

#[cold]
fn died_before(path: &str, reason: &str) -> EngineError {
    match path {
        // The activation certainly did not start, so it may run elsewhere.
        "/run" => EngineError::Refused(format!("the container had ended: {reason}")),
        _ => EngineError::Died(reason.to_owned()),
    }
}

/// Timeout for a runtime's answer to `/adopt`.
pub(crate) const ADOPT: Duration = Duration::from_secs(2);

/// How many runs of earlier epochs that answer tells of.
pub(crate) fn runs_left(reply: Reply) -> Result<u32, EngineError> {
    #[derive(serde::Deserialize)]
    struct Adopted {
        running: u32,
    }
    let adopted = serde_json::from_slice::<Adopted>(&reply.body).ok().filter(|_| reply.status == 200);
    adopted.map(|adopted| adopted.running).ok_or_else(|| {
        let said = String::from_utf8_lossy(&reply.body);
        EngineError::Refused(format!("the container can't be adopted: it answers {} {said}", reply.status))
    })
}
