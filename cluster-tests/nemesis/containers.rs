//! Kills or stops a container of the process engine without its agent's knowledge.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::bail;
use embermesh::lab::chaos::{Effect, Hold};
use embermesh::lab::harness::eventually;
use embermesh::lab::harness::processes::{processes_of, state};
use embermesh::lab::local_mesh::LocalMesh;
use embermesh_chaos::fault::How;
use embermesh_host::rng::Rng;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::effects::SIGNAL_TIMEOUT;

/// All containers may be paused for a moment, and the chosen one may exit before the signal arrives.
const RETRY_FOR: Duration = Duration::from_secs(10);

/// Returns when the container's process was seen dead or stopped. The hold keeps it stopped.
pub(crate) async fn disturb(mesh: &LocalMesh, how: How, rng: &mut Rng) -> anyhow::Result<(Effect, Option<Hold>)> {
    let began = Instant::now();
    while began.elapsed() < RETRY_FOR && eventually(RETRY_FOR, async || !running(mesh).is_empty()).await {
        let Some((pid, id)) = rng.pick(&running(mesh)).cloned() else { continue };
        // A container's id begins with the id of its node.
        let effect = |what| Effect {
            observed: Some(format!("{id} was {what}")),
            owner: id.split('-').next().map(str::to_owned),
        };
        let dead = || matches!(state(pid), None | Some('Z'));
        if how == How::Pause {
            let hold = Hold::new(mesh, pid.try_into()?)?;
            if eventually(SIGNAL_TIMEOUT, async || state(pid) == Some('T') || dead()).await && !dead() {
                return Ok((effect("stopped"), Some(hold)));
            }
        } else if kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok() && eventually(SIGNAL_TIMEOUT, async || dead()).await
        {
            return Ok((effect("killed"), None));
        }
    }
    bail!("no running container was hit within {RETRY_FOR:?}")
}

/// The pid and id of each container that is not paused.
fn running(mesh: &LocalMesh) -> Vec<(i32, String)> {
    let processes = processes_of(mesh.folder()).into_iter().filter(|process| !process.is_paused());
    let containers = processes.filter_map(|process| {
        process.args.split(' ').nth(1).filter(|command| *command == "__container")?;
        let environment = fs::read_to_string(format!("/proc/{}/environ", process.pid)).ok()?;
        let id = environment.split('\0').find_map(|entry| entry.strip_prefix("__EMBERMESH_CONTAINER="))?;
        Some((process.pid, id.to_owned()))
    });
    containers.collect()
}
