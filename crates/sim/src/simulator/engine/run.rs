//! A run in a simulated container: its parameters, and its answer.

use std::time::Duration;

use bytes::Bytes;
use embermesh_chaos::evidence::Note;
use embermesh_engine::{EngineError, Reply};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::oneshot;

/// The parameters of a call in the simulated workload.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Parameters {
    /// The number of the call, or 0 if it has none.
    #[serde(default)]
    pub call: u64,
    /// The action that it is meant for.
    #[serde(default)]
    pub action: String,
    #[serde(default)]
    pub work_ms: u64,
    #[serde(default)]
    pub fate: Fate,
    /// The run takes half of its container's limit.
    #[serde(default)]
    pub grows: bool,
}

/// How a run fares in its container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    #[default]
    Answers,
    /// The connection breaks, the run goes on.
    Breaks,
    /// The first container does not accept the run.
    UnwillingOnce,
}

/// What a container answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    pub container: String,
    /// The number of runs in the container when this one ended, including itself.
    pub running: usize,
    pub activation: String,
    pub call: u64,
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) ends_at: Duration,
    pub(super) body: RunBody,
    /// `None` if the connection broke or the caller has gone.
    pub(super) caller: Option<oneshot::Sender<Result<Reply, EngineError>>>,
}

/// What this engine reads of the body of `/run`.
#[derive(Debug, Deserialize)]
pub(super) struct RunBody {
    pub(super) activation_id: String,
    pub(super) value: Parameters,
}

impl RunBody {
    pub(super) fn note(&self, event: &str, container: &str, running: usize) -> Note {
        Note {
            n: self.value.call,
            event: event.to_owned(),
            activation_id: self.activation_id.clone(),
            container: container.to_owned(),
            running: running as u64,
        }
    }
}

pub(super) fn answer(container: &str, running: usize, body: &RunBody) -> Reply {
    let answered = Answered {
        container: container.to_owned(),
        running,
        activation: body.activation_id.clone(),
        call: body.value.call,
    };
    reply(&json!(answered))
}

pub(super) fn reply(body: &serde_json::Value) -> Reply {
    Reply { status: 200, body: Bytes::from(body.to_string()), log_lines: Some(0) }
}
