//! The seam between a chaos run and the environment of its agents.
//!
//! `embermesh chaos run` uses `Loopback` or `Running`. The `nemesis` cluster test brings network namespaces, injects link faults
//! into real packets, and verifies the effect of each fault.

use std::path::{Path, PathBuf};

use embermesh_chaos::evidence::Stage;
use embermesh_chaos::fault::Fault;
use embermesh_chaos::scenario::Scenario;

use super::traffic::TrafficHandle;
use crate::lab::local_mesh::LocalMesh;

/// In all methods, `n` is the index of a fault in the scenario.
#[allow(async_fn_in_trait, reason = "a run stays on the thread that owns its namespaces")]
pub trait Testbed {
    /// Whether each fault must be observable, even if that delays the schedule. A fault then waits for all its agents.
    const VERIFIES_EFFECTS: bool = false;
    const STAGE: Stage = Stage::OwnAgents;

    /// The `embermesh` binary, if it is not the running program.
    fn program(&self) -> Option<PathBuf> {
        None
    }

    /// The command that repeats the run, if the scenario alone does not.
    fn repeat_command(&self) -> Option<String> {
        None
    }

    /// Starts the agents and waits until the mesh has formed.
    async fn start(&mut self, mesh: &mut LocalMesh) -> anyhow::Result<()> {
        mesh.start().await
    }

    /// Whether the testbed injects this fault in place of the nemesis.
    fn injects(&self, _fault: &Fault) -> bool {
        false
    }

    fn describe(&self, _n: usize, fault: &Fault) -> String {
        fault.to_string()
    }

    /// Called for every fault, after the nemesis has injected its part. An error marks the fault as failed.
    async fn begin(&mut self, _n: usize, _mesh: &LocalMesh, _traffic: &TrafficHandle) -> anyhow::Result<()> {
        Ok(())
    }

    /// Called for every fault, before the nemesis reverts its part. An error marks the fault as failed.
    async fn end(&mut self, _n: usize, _mesh: &LocalMesh) -> anyhow::Result<Effect> {
        Ok(Effect::default())
    }

    /// Brings the histories into the report's folder, unless the agents write them there. Returns the failures.
    async fn collect(&mut self, _folder: &Path) -> Vec<String> {
        Vec::new()
    }

    /// Takes back what the run has changed in a mesh that outlives it, however the run has ended.
    async fn restore(&mut self, _scenario: &Scenario) {}

    /// Lists what the agents left behind. Called after they have exited and before the run cleans up.
    async fn leftovers(&mut self, _mesh: &LocalMesh) -> Vec<String> {
        Vec::new()
    }
}

/// What a testbed observed of a fault.
#[derive(Debug, Default)]
pub struct Effect {
    /// Appended to the fault's description in the report.
    pub observed: Option<String>,
    /// The node whose container was hit.
    pub owner: Option<String>,
}

/// Agents run on loopback, and the nemesis injects every fault.
#[derive(Default)]
pub(super) struct Loopback {
    pub(super) program: Option<PathBuf>,
}

impl Testbed for Loopback {
    fn program(&self) -> Option<PathBuf> {
        self.program.clone()
    }
}
