//! The API requests that the demo and the benchmarks send to their mesh.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use embermesh_types::mesh_api::{Container, Containers, IntentOutcome, Leases, Status};
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{DEADLINE, LocalMesh, LocalNode};
use crate::lab::harness::{POLL_INTERVAL, eventually};

/// A built-in action's report of where it ran.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Proof {
    pub(crate) container: String,
    pub(crate) pid: u64,
    /// The number of runs in the container when this run ended, including this run.
    pub(crate) running: u64,
}

/// One activation as its caller saw it.
#[derive(Debug, Clone)]
pub(crate) struct Ran {
    pub(crate) proof: Proof,
    /// How the activation got its slot, according to its record.
    pub(crate) served: String,
    pub(crate) took: Duration,
}

impl Ran {
    /// Fails unless `container` served the activation.
    pub(crate) fn served_by(self, container: &str) -> anyhow::Result<Self> {
        ensure!(self.proof.container == container, "{} answered instead of {container}", self.proof.container);
        Ok(self)
    }
}

impl LocalMesh {
    /// Waits until all nodes know the action.
    pub(crate) async fn await_action(&self, name: &str) -> anyhow::Result<()> {
        futures::future::try_join_all(self.nodes.iter().map(|node| node.await_action(name))).await.map(drop)
    }

    /// Counts the containers of an action at all nodes, in any state.
    pub(crate) async fn containers_of(&self, action: &str) -> anyhow::Result<u64> {
        let all = futures::future::try_join_all(self.nodes.iter().map(LocalNode::containers)).await?;
        Ok(all.iter().flatten().filter(|c| c.action == action).count() as u64)
    }

    pub(crate) async fn await_no_containers(&self, action: &str) -> anyhow::Result<()> {
        futures::future::try_join_all(self.nodes.iter().map(|node| node.await_no_containers(action))).await.map(drop)
    }
}

impl LocalNode {
    pub(crate) async fn create(&self, name: &str, main: &str, concurrency: u32) -> anyhow::Result<()> {
        self.create_with(name, main, &json!({"concurrency": concurrency, "memory": 128})).await
    }

    pub(crate) async fn create_with(&self, name: &str, main: &str, limits: &Value) -> anyhow::Result<()> {
        self.put(name, &json!({"exec": {"kind": "builtin:1", "main": main}, "limits": limits})).await
    }

    pub(crate) async fn put(&self, name: &str, action: &Value) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/_/actions/{name}?overwrite=true");
        self.client.send(Method::PUT, &path, Some(action), DEADLINE).await?.ok()?;
        Ok(())
    }

    /// Has this node call the action by a schedule.
    pub(crate) async fn schedule(&self, action: &str, every: &str) -> anyhow::Result<()> {
        let schedule = json!({"target": action, "timing": {"every": every}});
        self.client.send(Method::PUT, &schedule_path(action), Some(&schedule), DEADLINE).await?.ok()?;
        Ok(())
    }

    pub(crate) async fn unschedule(&self, action: &str) -> anyhow::Result<()> {
        self.client.send(Method::DELETE, &schedule_path(action), None::<&Value>, DEADLINE).await?.ok()?;
        Ok(())
    }

    pub(crate) async fn set_limits(&self, namespace: &str, limits: &Value) -> anyhow::Result<()> {
        self.client.post(&format!("/mesh/v1/limits/{namespace}"), &json!({"limits": limits})).await?;
        Ok(())
    }

    pub(crate) async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/_/actions/{name}");
        self.client.send(Method::DELETE, &path, None::<&()>, DEADLINE).await?.ok()?;
        Ok(())
    }

    /// Invokes and waits; anything but a success is an error.
    pub(crate) async fn invoke(&self, name: &str, params: &Value) -> anyhow::Result<Ran> {
        let path = format!("/api/v1/namespaces/_/actions/{name}?blocking=true");
        let began = Instant::now();
        let answer = self.client.send(Method::POST, &path, Some(params), DEADLINE).await?;
        let took = began.elapsed();
        let record: Value = answer.ok()?.parse()?;
        let result = record["response"]["result"].clone();
        let proof = serde_json::from_value(result)
            .with_context(|| format!("the result of {name} does not name its container: {record}"))?;
        let annotations = record["annotations"].as_array().cloned().unwrap_or_default();
        let served = annotations.iter().find(|a| a["key"] == "served").and_then(|a| a["value"].as_str());
        Ok(Ran { proof, served: served.unwrap_or_default().to_owned(), took })
    }

    pub(crate) async fn status(&self) -> anyhow::Result<Status> {
        Ok(self.client.get("/mesh/v1/status").await?.parse()?)
    }

    pub(crate) async fn leases(&self) -> anyhow::Result<Leases> {
        Ok(self.client.get("/mesh/v1/leases").await?.parse()?)
    }

    /// Releases this node's leases for an action.
    pub(crate) async fn release(&self, action: &str) -> anyhow::Result<()> {
        for lease in self.leases().await?.held.iter().filter(|l| l.action == action) {
            let path = format!("/mesh/v1/leases/{}/release", lease.lease_id);
            self.client.send(Method::POST, &path, None::<&()>, DEADLINE).await?.ok()?;
        }
        Ok(())
    }

    /// Pauses a container and waits until the pause has taken effect.
    pub(crate) async fn pause(&self, container: &str) -> anyhow::Result<()> {
        self.client.post(&format!("/mesh/v1/containers/{container}/pause"), &json!({})).await?;
        let paused = |c: &Container| c.container_id == container && c.state == "paused";
        self.until(|all| all.iter().any(paused)).await.with_context(|| format!("{container} was not paused"))
    }

    pub(crate) async fn containers(&self) -> anyhow::Result<Vec<Container>> {
        Ok(self.client.get("/mesh/v1/containers").await?.parse::<Containers>()?.containers)
    }

    /// Waits until the containers of a deleted action are gone.
    pub(crate) async fn await_no_containers(&self, action: &str) -> anyhow::Result<()> {
        let gone = self.until(|all| all.iter().all(|c| c.action != action)).await;
        gone.with_context(|| format!("containers of {action} were not removed"))
    }

    async fn until(&self, holds: impl Fn(&[Container]) -> bool) -> anyhow::Result<()> {
        let began = Instant::now();
        while !holds(&self.containers().await?) {
            ensure!(began.elapsed() < DEADLINE, "timed out after {DEADLINE:?}");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn remove(&self, container: &str) -> anyhow::Result<IntentOutcome> {
        let path = format!("/mesh/v1/containers/{container}/remove");
        // A 409 also carries an outcome: the container was not removed.
        Ok(self.client.send(Method::POST, &path, Some(&json!({})), DEADLINE).await?.parse()?)
    }

    /// Waits until this node knows the action.
    pub(crate) async fn await_action(&self, name: &str) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/_/actions/{name}?code=false");
        let known = eventually(DEADLINE, async || self.client.get(&path).await.is_ok()).await;
        ensure!(known, "{} did not receive the action {name} within {DEADLINE:?}", self.id);
        Ok(())
    }
}

/// Counts the distinct containers that served the activations.
pub(crate) fn containers<'a>(ran: impl IntoIterator<Item = &'a Ran>) -> u64 {
    ran.into_iter().map(|r| r.proof.container.as_str()).collect::<HashSet<_>>().len() as u64
}

fn schedule_path(action: &str) -> String {
    format!("/mesh/v1/namespaces/_/schedules/{action}-ticks")
}
