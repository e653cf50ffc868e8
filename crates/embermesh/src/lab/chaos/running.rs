//! A mesh that somebody else runs, as the testbed. The run reaches it only through its nodes' APIs.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use embermesh_chaos::evidence::{HISTORIES, Stage};
use embermesh_chaos::scenario::Scenario;
use embermesh_node::config::EngineKind;
use embermesh_types::mesh_api::{Member, Members, Status};
use futures::future::join_all;
use hyper::Method;
use serde_json::{Value, json};

use super::command::failed;
use super::testbed::Testbed;
use super::traffic;
use crate::commands::client::Client;
use crate::commands::output::with_causes;
use crate::commands::{CommandError, schedule};
use crate::lab::local_mesh::{DEADLINE, LocalMesh};

const MOST_HISTORY_BYTES: usize = 1 << 30;
/// A busy node's history never ends. A piece that is shorter than this was its end at the time.
const SHORT_PIECE_BYTES: usize = 1 << 20;

pub(super) struct Running {
    nodes: Vec<(String, SocketAddr, Client)>,
}

impl Running {
    /// Finds the live nodes, and fits the scenario to them. Its actions get namespaces that nobody else uses.
    pub(super) async fn find(client: &Client, scenario: &mut Scenario) -> Result<Self, CommandError> {
        if !scenario.mesh.settings.is_empty() {
            return Err(CommandError::Usage(
                "a running mesh keeps its own settings: leave `mesh.settings` out".to_owned(),
            ));
        }
        let mut nodes = Vec::new();
        for member in
            client.get("/mesh/v1/members").await?.parse::<Members>()?.members.iter().filter(|m| m.state == "live")
        {
            let reached = reach(client, member).await.with_context(|| format!("{} can't take part", member.node_id));
            nodes.push(reached.map_err(|error| failed(with_causes(&error)))?);
        }
        let (mesh, work) = (&mut scenario.mesh, &mut scenario.workload);
        (mesh.nodes, mesh.ids) = (nodes.len() as u32, nodes.iter().map(|(id, ..)| id.clone()).collect());
        // The run starts no agent, so it needs neither Docker nor credentials for one.
        (mesh.engine, mesh.secured) = (EngineKind::Process, false);
        let mark = uuid::Uuid::new_v4().as_fields().0;
        for namespace in work.actions.iter_mut().flat_map(|action| &mut action.namespace).chain([&mut work.namespace]) {
            *namespace = format!("chaos-{mark:08x}-{namespace}");
        }
        Ok(Self { nodes })
    }
}

impl Testbed for Running {
    const STAGE: Stage = Stage::RunningMesh;

    async fn start(&mut self, mesh: &mut LocalMesh) -> anyhow::Result<()> {
        for (node, found) in mesh.nodes.iter_mut().zip(&self.nodes) {
            (node.id, node.mesh, node.client) = found.clone();
        }
        Ok(())
    }

    async fn collect(&mut self, folder: &Path) -> Vec<String> {
        let mut failures = Vec::new();
        for (id, _, client) in &self.nodes {
            let path = folder.join(HISTORIES).join(format!("{id}.history"));
            if let Err(error) = fetch_history(client, &path).await {
                std::fs::remove_file(path).ok();
                failures.push(format!("the history of {id} can't be fetched: {error}"));
            }
        }
        failures
    }

    async fn restore(&mut self, scenario: &Scenario) {
        let healed =
            join_all(self.nodes.iter().map(|(.., client)| take_back(client, Method::DELETE, "/mesh/v1/faults", None)))
                .await;
        let Some(((.., client), _)) = self.nodes.iter().zip(healed).find(|(_, answers)| *answers) else { return };
        if let Some(it) = scenario.schedule_name() {
            take_back(client, Method::DELETE, &schedule::path(&it.namespace, &it.name), None).await;
        }
        for action in scenario.actions() {
            take_back(client, Method::DELETE, &traffic::path(&action), None).await;
        }
        if !scenario.workload.limits.is_empty() {
            take_back(
                client,
                Method::PUT,
                &format!("/mesh/v1/limits/{}", scenario.workload.namespace),
                Some(json!({"limits": {}})),
            )
            .await;
        }
    }
}

async fn take_back(client: &Client, method: Method, path: &str, body: Option<Value>) -> bool {
    let answer = client.send(method.clone(), path, body.as_ref(), DEADLINE).await.and_then(|answer| answer.ok());
    answer
        .inspect_err(|error| {
            eprintln!("warning: the run could not clean up with {method} {}: {error}", client.url(path))
        })
        .is_ok()
}

async fn reach(client: &Client, member: &Member) -> anyhow::Result<(String, SocketAddr, Client)> {
    let id = &member.node_id;
    ensure!(!id.contains('/'), "its id is no file name");
    let (mesh, mut api): (SocketAddr, SocketAddr) = (member.mesh_addr.parse()?, member.api_addr.parse()?);
    if api.ip().is_unspecified() {
        api.set_ip(mesh.ip());
    }
    let client = if member.is_self { client.clone() } else { client.of_peer(api) };
    let Status { node_id, .. } = client.get("/mesh/v1/status").await?.parse()?;
    ensure!(node_id == *id, "{node_id} answers at {api}: give each node an --api address that this host reaches");
    let beyond = client.get(&history_path(MOST_HISTORY_BYTES / 2)).await?;
    ensure!(
        beyond.body.is_empty(),
        "its history is over {} MB: restart it with a new --history file",
        MOST_HISTORY_BYTES >> 21
    );
    Ok((id.clone(), mesh, client))
}

async fn fetch_history(client: &Client, path: &Path) -> anyhow::Result<()> {
    let (mut file, mut offset) = (File::create(path)?, 0);
    while offset < MOST_HISTORY_BYTES {
        let piece = client.get(&history_path(offset)).await?.body;
        file.write_all(&piece)?;
        offset += piece.len();
        if piece.len() < SHORT_PIECE_BYTES {
            return Ok(());
        }
    }
    bail!("it is over {} MB: shorten the run", MOST_HISTORY_BYTES >> 20)
}

fn history_path(offset: usize) -> String {
    format!("/mesh/v1/faults/history?offset={offset}")
}
