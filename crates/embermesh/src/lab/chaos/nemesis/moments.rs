//! Faults at a moment. The agent halts itself in a trap. The nemesis notices that, and treats it like a fault of its own.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use embermesh_chaos::fault::Fault;
use embermesh_types::fault_api::{FaultsView, Halt};
use hyper::Method;
use nix::sys::signal::Signal;

use super::{APPLY_TIMEOUT, Active, Hold, Nemesis, PATH, since};
use crate::lab::harness::processes;
use crate::lab::local_mesh::LocalMesh;

impl Active {
    /// What the agents' tables must show of the fault.
    pub(super) fn in_effect(&self, fault: &Fault) -> Vec<Fault> {
        if fault.on.is_none() {
            return vec![fault.clone()];
        }
        let nodes = fault.nodes.iter().filter(|id| !self.is_disarmed && !self.hit.contains(id)).cloned().collect();
        self.hit.iter().map(|id| fault.sprung_at(id)).chain([Fault { nodes, ..fault.clone() }]).collect()
    }
}

impl Nemesis {
    pub(super) async fn notice_moment(&mut self, mesh: &LocalMesh, at: usize, exit: Option<ExitStatus>) {
        let (now_ms, node, agent) = (since(self.began), &mut self.nodes[at], &mesh.nodes[at]);
        for (n, active) in &mut self.active {
            let fault = &self.faults[*n];
            let Some(trap) = fault.trap().filter(|_| fault.nodes.contains(&node.id) && !active.hit.contains(&node.id))
            else {
                continue;
            };
            let has_sprung = match trap.then {
                Halt::Kill => {
                    if exit.and_then(|status| status.signal()) == Some(Signal::SIGKILL as i32) {
                        node.note_kill(agent, fault);
                    }
                    node.down
                }
                Halt::Stop => {
                    let stopped = agent.pid().filter(|pid| processes::state(pid.cast_signed()) == Some('T'));
                    let held = stopped.and_then(|pid| Hold::new(mesh, pid).ok());
                    node.stopped = held.is_some();
                    active.held.extend(held);
                    node.stopped
                }
                Halt::Cut => {
                    let answer = agent.client.send(Method::GET, PATH, None::<&()>, APPLY_TIMEOUT).await;
                    answer.and_then(|answer| answer.parse::<FaultsView>()).is_ok_and(|view| view.sprung == Some(trap))
                }
            };
            if has_sprung {
                active.from_ms = if active.hit.is_empty() { now_ms } else { active.from_ms };
                active.hit.push(node.id.clone());
                active.applied_by.insert(at);
            }
        }
    }

    /// Takes the fault's traps away, and waits until each has either gone or sprung.
    pub(super) async fn disarm(&mut self, mesh: &mut LocalMesh, n: usize) {
        let fault = self.faults[n].clone();
        let Some(active) = self.active.get_mut(&n).filter(|_| fault.on.is_some()) else { return };
        active.is_disarmed = true;
        // An agent may have taken a table whose reply was lost.
        for at in self.indices(&fault.nodes) {
            self.nodes[at].applied = Some(Default::default());
        }
        self.sync_agents(mesh).await;
        self.await_agents(mesh, &fault).await;
    }
}
