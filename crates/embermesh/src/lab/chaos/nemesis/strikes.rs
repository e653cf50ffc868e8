//! Whether a fault has struck. Some need an agent that answers, a message to hit, or a container that is warm.

use embermesh_chaos::fault::Kind;
use embermesh_chaos::table;
use embermesh_types::fault_api::FaultsView;
use hyper::Method;

use super::{APPLY_TIMEOUT, Nemesis, PATH, TrafficHandle, since};
use crate::lab::local_mesh::LocalMesh;

impl Nemesis {
    /// Whether an active fault has had no effect yet, and may still have one.
    pub(super) fn is_waiting(&self, n: usize) -> bool {
        let fault = &self.faults[n];
        let Some(active) = self.active.get(&n) else { return false };
        if active.external || active.failed.is_some() {
            return false;
        }
        if fault.lies_in_wait() || matches!(fault.kind, Kind::Update | Kind::Intent) {
            return active.hit.is_empty();
        }
        active.applied_by.is_empty() && (0..self.nodes.len()).any(|at| self.must_apply(at, fault))
    }

    /// Logs a fault once it has struck.
    pub(super) fn tell_strike(&mut self, n: usize, log: &impl Fn(&str)) {
        let is_waiting = self.is_waiting(n);
        let Some(active) = self.active.get_mut(&n) else { return };
        if is_waiting || active.is_told || active.failed.is_some() {
            return;
        }
        active.is_told = true;
        if self.faults[n].lies_in_wait() {
            log(&format!("struck at {}: {}", active.hit.join(", "), active.says));
        } else {
            log(&active.says);
        }
    }

    /// Makes the requests of an `update` or `intent` that has not struck yet. Another fault may make a node refuse.
    pub(super) async fn request(&mut self, traffic: &TrafficHandle, n: usize) {
        if !self.is_waiting(n) {
            return;
        }
        let fault = &self.faults[n];
        for at in self.indices(&fault.nodes).into_iter().filter(|at| !self.nodes[*at].is_away()) {
            let has_struck = match fault.kind {
                Kind::Update => traffic.update(at, fault.action.as_deref()).await.map(|()| true),
                Kind::Intent => traffic.propose_pauses(at).await.map(|containers| containers > 0),
                _ => return,
            };
            let Some(active) = self.active.get_mut(&n) else { return };
            match has_struck {
                Ok(true) => active.hit.push(self.nodes[at].id.clone()),
                Ok(false) => {}
                Err(error) => active.refusal = Some(format!("{error:#}")),
            }
        }
    }

    /// Asks an agent whether the `message` and `server` faults that still wait have hit anything.
    pub(super) async fn notice_hits(&mut self, mesh: &LocalMesh, at: usize) {
        let id = &self.nodes[at].id;
        for (n, active) in &mut self.active {
            let fault = &self.faults[*n];
            if !fault.kind.needs_traffic() || !active.hit.is_empty() || !fault.nodes.contains(id) {
                continue;
            }
            let answer = mesh.nodes[at].client.send(Method::GET, PATH, None::<&()>, APPLY_TIMEOUT).await;
            let Ok(view) = answer.and_then(|answer| answer.parse::<FaultsView>()) else { continue };
            if table::has_hit(fault, &view) {
                active.hit.push(id.clone());
            }
            active.broken = table::broken_container(fault, &view);
            if active.broken.is_some() {
                active.from_ms = since(self.began);
            }
        }
    }
}
