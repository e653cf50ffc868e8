//! Open-loop traffic at all nodes: a call starts on schedule, however long earlier calls take. The outcome of each call
//! is recorded, and each action writes notes of its runs.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use embermesh_chaos::beats;
use embermesh_chaos::evidence::{NOTES, Outcome, Record, Request, Stage};
use embermesh_chaos::load::{self, Call, Calls};
use embermesh_chaos::scenario::{Action, Scenario};
use embermesh_chaos::stream::Script;
use embermesh_types::mesh_api::Containers;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::run::since;
use super::services;
use crate::commands::client::{Answer, Client, ClientError, encoded};
use crate::commands::{CommandError, exec_of, public_server_exec};
use crate::lab::harness::eventually;
use crate::lab::local_mesh::{DEADLINE, LocalMesh, LocalNode};

/// Longer than any call may take: an activation waits for at most 65 s in its queue, and its node may be stopped for 30.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(100);
/// Beyond this many open calls, further calls are skipped and counted.
const MAX_OPEN: usize = 1_000;
/// How often a caller polls for an activation record.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for Docker to import the image and start the first container.
const SERVED_WITHIN: Duration = Duration::from_secs(180);

pub(super) struct Traffic {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    calls: Calls,
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    nodes: Vec<(String, Client)>,
    actions: Vec<Action>,
    /// The file for the actions' notes, if they can reach it.
    notes: Option<PathBuf>,
    report: PathBuf,
    /// How long after its call a record is awaited, even if the traffic has stopped.
    record_patience: Duration,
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
    pub(super) fn new(
        mesh: &LocalMesh,
        scenario: &Scenario,
        stage: Stage,
        folder: &Path,
        began: Instant,
    ) -> anyhow::Result<Self> {
        let (stop, stopped) = watch::channel(false);
        let shared = Shared {
            began,
            nodes: mesh.nodes.iter().map(|node| (node.id.clone(), node.client.clone())).collect(),
            actions: scenario.actions(),
            notes: stage.lacks_notes(scenario).is_none().then(|| folder.join(NOTES)),
            report: folder.to_owned(),
            // A running mesh has other people's calls too, so its queues can't tell when ours have ended.
            record_patience: if stage == Stage::RunningMesh { CALL_TIMEOUT } else { Duration::ZERO },
            next: AtomicU64::new(1),
            skipped_calls: AtomicU64::new(0),
            permits: Arc::new(Semaphore::new(MAX_OPEN)),
            done: Mutex::default(),
            counts: Counts::default(),
            stopped,
        };
        let calls = load::calls(scenario).map_err(anyhow::Error::msg)?;
        Ok(Self { shared: Arc::new(shared), stop, calls })
    }

    /// Makes calls until [`TrafficHandle::stop`] is called, and waits until all open calls have ended.
    pub(super) async fn run(mut self) {
        let mut open = JoinSet::new();
        let mut stopped = self.shared.stopped.clone();
        while !*stopped.borrow()
            && let Some(call) = self.calls.next()
        {
            tokio::select! {
                () = sleep_until(self.shared.began + call.at) => {}
                _ = stopped.changed() => break,
            }

            let Ok(permit) = self.shared.permits.clone().try_acquire_owned() else {
                self.shared.skipped_calls.fetch_add(1, Ordering::Relaxed);
                continue;
            };
            let shared = self.shared.clone();
            open.spawn(async move {
                shared.call(call).await;
                drop(permit);
            });
            while open.try_join_next().is_some() {}
        }
        while open.join_next().await.is_some() {}
    }

    pub(super) fn handle(&self) -> TrafficHandle {
        TrafficHandle { shared: self.shared.clone(), stop: self.stop.clone() }
    }
}

/// Registers the actions and waits until every node knows them. With Docker, each node must also answer a call.
/// Otherwise a container fault could be due while the image is still being imported.
pub(super) async fn prepare(mesh: &LocalMesh, scenario: &Scenario, report: &Path) -> anyhow::Result<()> {
    let (actions, limits) = (scenario.actions(), &scenario.workload.limits);
    let Some(first) = mesh.nodes.first() else { bail!("the mesh has no node") };
    for action in &actions {
        beats::file(report, action).map(File::create).transpose().context("the report can't be written")?;
        put(&first.client, action, Some(report)).await.with_context(|| format!("action `{}`", action.name))?;
        for node in &mesh.nodes {
            let known =
                eventually(DEADLINE, async || node.client.get(&(path(action) + "?code=false")).await.is_ok()).await;
            ensure!(known, "{} did not receive the action {} within {DEADLINE:?}", node.id, action.name);
        }
    }
    for server in actions.iter().filter(|action| action.run.is_some()) {
        let node = mesh.nodes.iter().find(|node| server.runs_at.as_ref() == Some(&node.id)).unwrap_or(first);
        services::try_paths(&node.client, server).await?;
    }
    if !limits.is_empty() {
        first.set_limits(&encoded(&scenario.workload.namespace), &json!(limits)).await?;
    }
    let Some(action) = actions.first().filter(|_| mesh.docker) else { return Ok(()) };
    let path = format!("{}?blocking=true", path(action));
    for node in &mesh.nodes {
        let served = eventually(SERVED_WITHIN, async || answers(&node.client, &path, action).await).await;
        ensure!(served, "no call of {} succeeded at {} within {SERVED_WITHIN:?}", action.name, node.id);
    }
    Ok(())
}

/// The `exec` object of the user's own code, if the action has any.
pub(super) fn own_exec(action: &Action) -> Result<Option<Value>, CommandError> {
    match (&action.file, &action.run) {
        (Some(folder), Some(run)) => public_server_exec(folder, run).map(Some),
        (Some(file), None) => exec_of(file).map(Some),
        (None, _) => Ok(None),
    }
}

pub(crate) async fn put(client: &Client, action: &Action, report: Option<&Path>) -> anyhow::Result<()> {
    let exec = match own_exec(action)? {
        Some(exec) => exec,
        None if action.is_own_service() => services::exec(action, report)?,
        None => json!({"kind": "builtin:1", "main": "note"}),
    };
    let Action { concurrency, memory_mb, timeout, instances, .. } = action;
    let limits =
        json!({"concurrency": concurrency, "memory": memory_mb, "timeout": timeout.as_ms(), "instances": instances});
    let body = json!({"exec": exec, "limits": limits, "parameters": action.init_parameters(), "annotations": action.all_annotations()});
    // Only a deployment makes a volume.
    let deployment =
        action.volume.map(|_| format!("/mesh/v1/namespaces/{}/deploy/{}", action.namespace(), action.name));
    let path = deployment.unwrap_or(path(action) + "?overwrite=true");
    client.send(Method::PUT, &path, Some(&body), DEADLINE).await?.ok()?;
    Ok(())
}

async fn answers(client: &Client, path: &str, action: &Action) -> bool {
    let answer = client.send(Method::POST, path, Some(&action.params), CALL_TIMEOUT).await;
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
        self.shared.call(Call::probe(node, action)).await
    }

    /// Makes one non-blocking call of the slowest action, padded by `bytes`. Returns the error if the node refuses it.
    pub async fn send_padded(&self, node: usize, bytes: usize) -> Option<String> {
        let (action, ms) =
            self.shared.actions.iter().map(|action| action.ms[1]).enumerate().max_by_key(|(_, ms)| *ms)?;
        let request = self
            .shared
            .send(Call { ms, blocking: false, ..Call::probe(node, action) }, json!({"pad": "x".repeat(bytes)}))
            .await;
        let refusal = (request.outcome == Outcome::Refused).then(|| request.said.clone());
        self.shared.done.lock().push(request);
        refusal
    }

    /// Opens a round on each warm container of the scenario's actions at a node, and returns their number.
    pub(super) async fn propose_pauses(&self, node: usize) -> anyhow::Result<usize> {
        let (Shared { actions, .. }, client) = (&*self.shared, &self.shared.nodes[node].1);
        let Containers { mut containers, .. } = client.get("/mesh/v1/containers").await?.parse()?;
        containers.retain(|c| c.state == "warm" && actions.iter().any(|action| action.namespace() == c.namespace));
        for container in &containers {
            let (client, path) = (client.clone(), format!("/mesh/v1/containers/{}/pause", container.container_id));
            // The answer comes at the round's end, which the history tells.
            tokio::spawn(async move { client.post(&path, &json!({})).await });
        }
        Ok(containers.len())
    }

    /// Gives an action a new revision.
    pub(super) async fn update(&self, node: usize, name: Option<&str>) -> anyhow::Result<()> {
        let action =
            self.shared.actions.iter().find(|action| name == Some(&action.name)).context("there is no such action")?;
        let client = &self.shared.nodes[node].1;
        if action.volume.is_none() {
            return put(client, action, Some(&self.shared.report)).await;
        }
        // A deployment that changes nothing would keep its revision.
        let restart = format!("/mesh/v1/namespaces/{}/restart/{}", action.namespace(), action.name);
        client.send(Method::POST, &restart, None::<&()>, DEADLINE).await?.ok()?;
        Ok(())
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

    /// The activations that were accepted with a 202, and whose callers saw no record.
    pub(super) fn unrecorded(&self) -> BTreeSet<String> {
        let done = self.shared.done.lock();
        let unseen = done.iter().filter(|request| request.outcome == Outcome::Accepted && request.seen.is_none());
        unseen.filter_map(|request| request.activation_id.clone()).collect()
    }

    pub(super) fn take_done(&self) -> Vec<Request> {
        let mut done = std::mem::take(&mut *self.shared.done.lock());
        done.sort_by_key(|request| request.n);
        done
    }
}

impl Shared {
    /// Returns whether the call was served.
    async fn call(&self, call: Call) -> bool {
        let mut request = self.send(call, json!(self.actions[call.action].params)).await;
        let is_served = request.is_served();
        if let (Outcome::Accepted, Some(activation)) = (request.outcome, &request.activation_id) {
            request.seen = self.first_record(call, activation).await;
        }
        self.done.lock().push(request);
        is_served
    }

    async fn send(&self, call: Call, params: Value) -> Request {
        let n = self.next.fetch_add(1, Ordering::Relaxed);
        let ((id, client), action) = (&self.nodes[call.node], &self.actions[call.action]);
        self.counts.made.fetch_add(1, Ordering::Relaxed);
        let mut request = Request::new(n, call, id, &action.name, since(self.began));
        if let Some(file) = beats::file(&self.report, action).filter(|_| action.worker) {
            (request.outcome, request.said) = beats::ending(beats::is_recent(&file));
        } else if action.is_service() {
            (request.outcome, request.said) =
                services::call(client, action, Script { n, ms: call.ms, reader: call.reader }).await;
        } else {
            classify(&mut request, action, self.invoke(n, call, params).await);
        }
        request.to_ms = since(self.began);
        let count = match request.outcome {
            Outcome::Answered | Outcome::Accepted => &self.counts.succeeded,
            Outcome::Refused | Outcome::Unreached => &self.counts.refused,
            _ => &self.counts.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
        request
    }

    async fn invoke(&self, n: u64, call: Call, mut params: Value) -> Result<Answer, ClientError> {
        let ((_, client), action) = (&self.nodes[call.node], &self.actions[call.action]);
        if action.file.is_none() {
            (params["n"], params["ms"]) = (n.into(), call.ms.into());
        }
        if let Some(notes) = self.notes.as_ref().filter(|_| action.is_traceable()) {
            params["file"] = json!(notes);
        }
        let path = format!("{}?blocking={}", path(action), call.blocking);
        client.send(Method::POST, &path, Some(&params), CALL_TIMEOUT).await
    }

    /// Polls for a record until it exists or the traffic stops. The run lists all records afterwards.
    async fn first_record(&self, call: Call, activation: &str) -> Option<Record> {
        let ((node, client), namespace) = (&self.nodes[call.node], encoded(self.actions[call.action].namespace()));
        let mut stopped = self.stopped.clone();
        let path = format!("/api/v1/namespaces/{namespace}/activations/{activation}?all_nodes=false");
        let accepted = Instant::now();
        while !*stopped.borrow() || accepted.elapsed() < self.record_patience {
            if let Ok(answer) = client.get(&path).await
                && let Ok(record) = answer.parse::<Value>()
            {
                return record_of(node, &record);
            }
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                Ok(()) = stopped.changed() => {}
            }
        }
        None
    }
}

/// Lists the records of all activations that a node accepted.
pub(super) async fn records(node: &LocalNode, scenario: &Scenario) -> Result<Vec<Record>, ClientError> {
    const PAGE: usize = 200;
    let mut all = Vec::new();
    for namespace in scenario.actions().iter().map(|action| encoded(action.namespace())).collect::<BTreeSet<_>>() {
        for skip in (0..).step_by(PAGE) {
            let path = format!("/api/v1/namespaces/{namespace}/activations?all_nodes=false&limit={PAGE}&skip={skip}");
            let page: Vec<Value> = node.client.get(&path).await?.parse()?;
            all.extend(page.iter().filter_map(|record| record_of(&node.id, record)));
            if page.len() < PAGE {
                break;
            }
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

fn classify(request: &mut Request, action: &Action, answer: Result<Answer, ClientError>) {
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
            let is_own =
                result["n"] == request.n && result["activation_id"].as_str() == request.activation_id.as_deref();
            if action.file.is_none() && !is_own {
                request.said = format!("the answer belongs to another call: {result}");
            }
            Outcome::Answered
        }
        StatusCode::ACCEPTED if request.activation_id.is_some() => Outcome::Accepted,
        StatusCode::SERVICE_UNAVAILABLE if error.contains("has not ended") || error.contains("may still run") => {
            Outcome::Unpromised
        }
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

pub(super) fn path(action: &Action) -> String {
    format!("/api/v1/namespaces/{}/actions/{}", encoded(action.namespace()), action.name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use embermesh_chaos::scenario::Span;

    use super::*;
    use crate::commands::client::test_server::{Reply, TestServer};
    use crate::lab::local_mesh::Setup;

    #[tokio::test]
    async fn in_a_running_mesh_a_202_is_awaited_after_the_traffic_has_stopped() {
        let record = r#"{"activationId": "a", "statusCode": 0, "start": 1, "end": 2}"#;
        let server = TestServer::start(|_, before| Reply::Json([202, 404, 200][before], record.to_owned())).await;
        let setup = Setup { name: "await-test", nodes: 1, memory: "1GiB".to_owned(), ..Setup::default() };
        let mut mesh = LocalMesh::new(setup).await.unwrap();
        mesh.nodes[0].client = server.client(CALL_TIMEOUT);
        let scenario = Scenario::calm(Span::ms(1), 0);
        let traffic =
            Traffic::new(&mesh, &scenario, Stage::RunningMesh, mesh.folder(), Instant::now()).unwrap().handle();
        traffic.stop();
        traffic.probe(0, 0).await;
        assert!(traffic.take_done()[0].seen.is_some());
    }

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
        let mut scenario = Scenario::calm(Span::ms(1), 0);
        scenario.workload.actions.truncate(1);
        prepare(&mesh, &scenario, mesh.folder()).await.unwrap();
        let calls = server.received().iter().filter(|request| request.line.starts_with("POST")).count();
        assert_eq!(calls, 3);
    }
}
