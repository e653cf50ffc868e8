//! Open-loop traffic at all nodes: a call starts on schedule, however long earlier calls take. The outcome of each call
//! is recorded, and each action writes notes of its runs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{bail, ensure};
use embermesh_node::config::EngineKind;
use embermesh_node::operate::faults::Rng;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::evidence::{Outcome, Record, Request};
use super::scenario::{Action, Scenario, Workload};
use crate::client::{Answer, Client, ClientError};
use crate::harness::eventually;
use crate::local_mesh::{LocalMesh, LocalNode};

/// Longer than any call may take: an activation waits for at most 65 s in its queue, and its node may be stopped for 30.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(100);
/// Beyond this many open calls, further calls are skipped and counted.
const MAX_OPEN: usize = 1_000;
/// How often a caller polls for an activation record.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for Docker to import the image and start the first container.
const SERVED_WITHIN: Duration = Duration::from_secs(180);
/// The memory limit of each container.
const MEMORY_MB: u64 = 128;

pub(super) struct Traffic {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    rate: f64,
    blocking: f64,
    rng: Rng,
    /// Calls under way.
    open: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    nodes: Vec<(String, Client)>,
    actions: Vec<Action>,
    /// The file for the actions' notes. Docker containers can't reach one.
    notes: Option<PathBuf>,
    next: AtomicU64,
    skipped_calls: AtomicU64,
    permits: Arc<Semaphore>,
    done: Mutex<Vec<Request>>,
    counts: Counts,
    stopped: watch::Receiver<bool>,
}

/// The counts for the status line.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) made: AtomicU64,
    pub(super) succeeded: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) unknown: AtomicU64,
}

impl Traffic {
    pub(super) fn new(mesh: &LocalMesh, scenario: &Scenario, notes: PathBuf, began: Instant) -> Self {
        let (stop, stopped) = watch::channel(false);
        let shared = Shared {
            began,
            nodes: mesh.nodes.iter().map(|node| (node.id.clone(), node.client.clone())).collect(),
            actions: scenario.workload.actions.clone(),
            notes: (scenario.mesh.engine == EngineKind::Process).then_some(notes),
            next: AtomicU64::new(1),
            skipped_calls: AtomicU64::new(0),
            permits: Arc::new(Semaphore::new(MAX_OPEN)),
            done: Mutex::default(),
            counts: Counts::default(),
            stopped,
        };
        Self {
            shared: Arc::new(shared),
            stop,
            rate: scenario.workload.rate,
            blocking: scenario.workload.blocking,
            rng: Rng::new(scenario.seed ^ 0x7aff_1c00),
            open: JoinSet::new(),
        }
    }

    /// Makes calls until [`TrafficHandle::stop`] is called.
    pub(super) async fn run(&mut self) {
        let mut due = Instant::now();
        let mut stopped = self.shared.stopped.clone();
        while !*stopped.borrow() {
            // Exponential gaps model many independent callers.
            due += Duration::from_secs_f64(-(1.0 - self.rng.fraction()).ln() / self.rate);
            tokio::select! {
                () = sleep_until(due) => {}
                _ = stopped.changed() => break,
            }
            let node = self.rng.below(self.shared.nodes.len());
            let action = self.action();
            let [least, most] = self.shared.actions[action].ms;
            let (ms, blocking) = (self.rng.between(least, most), self.rng.fraction() < self.blocking);
            let Ok(permit) = self.shared.permits.clone().try_acquire_owned() else {
                self.shared.skipped_calls.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            let shared = self.shared.clone();
            self.open.spawn(async move {
                shared.call(node, action, ms, blocking).await;
                drop(permit);
            });
            while self.open.try_join_next().is_some() {}
        }
    }

    fn action(&mut self) -> usize {
        let weights: u64 = self.shared.actions.iter().map(|a| u64::from(a.weight)).sum();
        let mut left = self.rng.between(1, weights.max(1));
        for (n, action) in self.shared.actions.iter().enumerate() {
            match left.checked_sub(u64::from(action.weight)) {
                Some(rest) if rest > 0 => left = rest,
                _ => return n,
            }
        }
        0
    }

    pub(super) fn handle(&self) -> TrafficHandle {
        TrafficHandle { shared: self.shared.clone(), stop: self.stop.clone() }
    }

    /// Waits until all open calls have ended.
    pub(super) async fn settle(&mut self) {
        while self.open.join_next().await.is_some() {}
    }
}

/// Registers the actions and waits until every node knows them. With Docker, each node must also answer a call.
/// Otherwise a container fault could be due while the image is still being imported.
pub(super) async fn prepare(mesh: &LocalMesh, Workload { limits, actions, .. }: &Workload) -> anyhow::Result<()> {
    let Some(first) = mesh.nodes.first() else { bail!("the mesh has no node") };
    for action in actions {
        let limits = json!({"concurrency": action.concurrency, "memory": MEMORY_MB, "timeout": 60_000, "instances": action.instances});
        first.create_with(&action.name, "note", &limits).await?;
        mesh.await_action(&action.name).await?;
    }
    if !limits.is_empty() {
        first.set_limits("_", &json!(limits)).await?;
    }
    let Some(action) = actions.first().filter(|_| mesh.docker) else { return Ok(()) };
    let path = format!("{}?blocking=true", path(&action.name));
    for node in &mesh.nodes {
        let served = eventually(SERVED_WITHIN, async || answers(&node.client, &path).await).await;
        ensure!(served, "no call of {} succeeded at {} within {SERVED_WITHIN:?}", action.name, node.id);
    }
    Ok(())
}

async fn answers(client: &Client, path: &str) -> bool {
    let answer = client.send(Method::POST, path, Some(&json!({})), CALL_TIMEOUT).await;
    answer.is_ok_and(|answer| answer.status == StatusCode::OK)
}

/// Controls and observes the running traffic.
#[derive(Debug, Clone)]
pub struct TrafficHandle {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
}

impl TrafficHandle {
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Makes one extra blocking call. Returns whether it succeeded.
    pub(super) async fn probe(&self, node: usize, action: usize) -> bool {
        self.shared.call(node, action, 1, true).await == Outcome::Answered
    }

    /// Makes one non-blocking call of the slowest action, padded by `bytes`. Returns the error if the node refuses it.
    pub async fn send_padded(&self, node: usize, bytes: usize) -> Option<String> {
        let (action, ms) =
            self.shared.actions.iter().map(|action| action.ms[1]).enumerate().max_by_key(|(_, ms)| *ms)?;
        let request = self.shared.send(node, action, json!({"ms": ms, "pad": "x".repeat(bytes)}), false).await;
        let refusal = (request.outcome == Outcome::Refused).then(|| request.said.clone());
        self.shared.done.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        refusal
    }

    pub(super) fn actions(&self) -> usize {
        self.shared.actions.len()
    }

    pub(super) fn counts(&self) -> &Counts {
        &self.shared.counts
    }

    /// The number of open calls, without probes.
    pub(super) fn open(&self) -> u64 {
        (MAX_OPEN - self.shared.permits.available_permits()) as u64
    }

    pub(super) fn skipped_calls(&self) -> u64 {
        self.shared.skipped_calls.load(Ordering::Relaxed)
    }

    pub(super) fn take_done(&self) -> Vec<Request> {
        let mut done = std::mem::take(&mut *self.shared.done.lock().unwrap_or_else(PoisonError::into_inner));
        done.sort_by_key(|request| request.n);
        done
    }
}

impl Shared {
    async fn call(&self, node: usize, action: usize, ms: u64, blocking: bool) -> Outcome {
        let mut request = self.send(node, action, json!({"ms": ms}), blocking).await;
        let ((id, client), outcome) = (&self.nodes[node], request.outcome);
        if let (Outcome::Accepted, Some(activation)) = (outcome, &request.activation_id) {
            request.seen = self.first_record(id, client, activation).await;
        }
        self.done.lock().unwrap_or_else(PoisonError::into_inner).push(request);
        outcome
    }

    async fn send(&self, node: usize, action: usize, mut params: Value, blocking: bool) -> Request {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let (id, client) = &self.nodes[node];
        let name = &self.actions[action].name;
        self.counts.made.fetch_add(1, Ordering::Relaxed);
        let mut request = Request {
            n,
            node: id.clone(),
            action: name.clone(),
            blocking,
            from_ms: self.now_ms(),
            to_ms: 0,
            outcome: Outcome::Silent,
            activation_id: None,
            said: String::new(),
            seen: None,
        };
        params["n"] = n.into();
        if let Some(notes) = &self.notes {
            params["file"] = json!(notes);
        }
        let path = format!("{}?blocking={blocking}", path(name));
        let answer = client.send(Method::POST, &path, Some(&params), CALL_TIMEOUT).await;
        request.to_ms = self.now_ms();
        classify(&mut request, answer);
        let count = match request.outcome {
            Outcome::Answered | Outcome::Accepted => &self.counts.succeeded,
            Outcome::Refused | Outcome::Unreached => &self.counts.refused,
            _ => &self.counts.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
        request
    }

    /// Polls for a record until it exists or the traffic stops. The run lists all records afterwards.
    async fn first_record(&self, node: &str, client: &Client, activation: &str) -> Option<Record> {
        let mut stopped = self.stopped.clone();
        let path = format!("/api/v1/namespaces/_/activations/{activation}?all_nodes=false");
        while !*stopped.borrow() {
            if let Ok(answer) = client.get(&path).await
                && let Ok(record) = answer.parse::<Value>()
            {
                return record_of(node, &record);
            }
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                _ = stopped.changed() => {}
            }
        }
        None
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Lists the records of all activations that a node accepted.
pub(super) async fn records(node: &LocalNode) -> Result<Vec<Record>, ClientError> {
    const PAGE: usize = 200;
    let mut all = Vec::new();
    for skip in (0..).step_by(PAGE) {
        let path = format!("/api/v1/namespaces/_/activations?all_nodes=false&limit={PAGE}&skip={skip}");
        let page: Vec<Value> = node.client.get(&path).await?.parse()?;
        all.extend(page.iter().filter_map(|record| record_of(&node.id, record)));
        if page.len() < PAGE {
            break;
        }
    }
    // A new record shifts the pages, so a record can appear twice.
    let mut known = BTreeSet::new();
    all.retain(|record: &Record| known.insert(record.activation_id.clone()));
    Ok(all)
}

/// Reads a full record or a list's summary.
fn record_of(node: &str, record: &Value) -> Option<Record> {
    let status = match record["response"]["status"].as_str() {
        None => u8::try_from(record["statusCode"].as_u64()?).ok()?,
        Some("success") => 0,
        Some("application error") => 1,
        Some("action developer error") => 2,
        Some(_) => 3,
    };
    Some(Record {
        node: node.to_owned(),
        activation_id: record["activationId"].as_str()?.to_owned(),
        status,
        indeterminate: is_indeterminate(record),
        start_ms: record["start"].as_u64()?,
        end_ms: record["end"].as_u64()?,
    })
}

fn is_indeterminate(record: &Value) -> bool {
    let annotations = record["annotations"].as_array();
    annotations.is_some_and(|all| all.iter().any(|a| a["key"] == "indeterminate" && a["value"] == true))
}

fn classify(request: &mut Request, answer: Result<Answer, ClientError>) {
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => {
            request.said = error.to_string();
            request.outcome = match error {
                ClientError::Connect { .. } => Outcome::Unreached,
                ClientError::Deadline { .. } => Outcome::Silent,
                ClientError::Broken { .. } => Outcome::Broken,
                _ => Outcome::Odd,
            };
            return;
        }
    };
    let body: Value = answer.parse().unwrap_or_default();
    request.activation_id = body["activationId"].as_str().map(str::to_owned);
    let result = &body["response"]["result"];
    let error = [&body["error"], &result["error"]].into_iter().find_map(Value::as_str).unwrap_or_default();
    error.clone_into(&mut request.said);
    request.outcome = match answer.status {
        StatusCode::OK => {
            if result["n"] != request.n || result["activation_id"].as_str() != request.activation_id.as_deref() {
                request.said = format!("the answer belongs to another call: {result}");
            }
            Outcome::Answered
        }
        StatusCode::ACCEPTED if request.activation_id.is_some() => Outcome::Accepted,
        StatusCode::SERVICE_UNAVAILABLE if error.contains("has not ended") => Outcome::Unpromised,
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS | StatusCode::NOT_FOUND => Outcome::Refused,
        StatusCode::INTERNAL_SERVER_ERROR if is_indeterminate(&body) => Outcome::Indeterminate,
        StatusCode::INTERNAL_SERVER_ERROR if request.activation_id.is_some() => Outcome::Refused,
        StatusCode::BAD_GATEWAY => Outcome::Failed,
        status => {
            request.said = format!("{status}: {}", String::from_utf8_lossy(&answer.body));
            Outcome::Odd
        }
    };
}

fn path(action: &str) -> String {
    format!("/api/v1/namespaces/_/actions/{action}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::scenario::Workload;
    use super::*;
    use crate::client::test_server::{Reply, TestServer};
    use crate::local_mesh::Setup;

    #[tokio::test]
    async fn with_docker_nothing_begins_before_each_node_has_answered_a_call() {
        // Creating and fetching the action succeed. The next two calls fail.
        let server = TestServer::start(|line, before| {
            let status = if line.starts_with("POST") && before < 4 { 502 } else { 200 };
            Reply::Json(status, "{}".to_owned())
        })
        .await;
        let setup = Setup { name: "prepare-test", nodes: 1, memory: "1GiB".to_owned(), ..Setup::default() };
        let mut mesh = LocalMesh::new(setup).await.unwrap();
        // With this flag in `Setup`, the mesh would need a real engine.
        mesh.docker = true;
        mesh.nodes[0].client = server.client(CALL_TIMEOUT);
        let mut workload = Workload::default();
        workload.actions.truncate(1);
        prepare(&mesh, &workload).await.unwrap();
        let calls = server.received().iter().filter(|request| request.line.starts_with("POST")).count();
        assert_eq!(calls, 3);
    }
}
