//! The commands that show, change and heal injected faults.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use embermesh_types::fault_api;

use super::faults::{Faults, LinkFault};
use super::{Operations, OperatorError};

/// Injected drift ranges from a clock that stands still to one that is half as fast again.
const DRIFT_PPM: RangeInclusive<i64> = -1_000_000..=500_000;

const HISTORY_PIECE_BYTES: u64 = 4 << 20;

impl Operations {
    /// The faults currently injected at this node.
    pub(crate) fn injected_faults(&self) -> Result<fault_api::FaultsView, OperatorError> {
        let faults = self.fault_injection()?;
        let links = faults.links.lock().clone().into_iter().map(|(peer, fault)| fault_api::LinkFaultView {
            peer: peer.to_string(),
            send: fault.send,
            receive: fault.receive,
        });
        Ok(fault_api::FaultsView {
            links: links.collect(),
            engine_stalled: faults.engine_stalled.load(Ordering::Relaxed),
            runtime_broken: faults.runtime_broken.load(Ordering::Relaxed),
            clock_drift_ppm: faults.clock.drift_ppm(),
            clock_shift_s: Some(self.context.driver().clock.shift_s()).filter(|seconds| *seconds != 0),
            messages: faults.messages.all(),
            idle_messages: faults.messages.idle(),
            traps: faults.traps(),
            sprung: faults.sprung(),
            servers: faults.servers.lock().faults(),
        })
    }

    /// Injects all requested faults, or none if any of them is invalid.
    pub(crate) fn change_faults(&self, request: fault_api::FaultsRequest) -> Result<(), OperatorError> {
        let faults = self.fault_injection()?;
        let mut links = Vec::new();
        for link in request.links {
            for direction in [link.send, link.receive] {
                direction.check().map_err(OperatorError::BadRequest)?;
            }
            if link.receive.delay_ms + link.receive.jitter_ms > 0 || link.receive.duplicate > 0.0 {
                let said = "`receive` takes `cut` and `loss`: set delay and duplication in the sender's `send`";
                return Err(OperatorError::BadRequest(said.to_owned()));
            }
            links.push((self.link_to(&link.peer)?, LinkFault { send: link.send, receive: link.receive }));
        }
        if let Some(ppm) = request.clock_drift_ppm.filter(|ppm| !DRIFT_PPM.contains(ppm)) {
            return Err(OperatorError::BadRequest(format!(
                "`clock_drift_ppm` {ppm} is out of range: give {} to {}",
                DRIFT_PPM.start(),
                DRIFT_PPM.end()
            )));
        }
        for fault in request.messages.iter().flatten() {
            fault.check().map_err(OperatorError::BadRequest)?;
        }
        for (peer, fault) in links {
            faults.set_link(peer, fault);
        }
        if let Some(messages) = request.messages {
            faults.messages.set(messages);
        }
        if request.servers.is_some() || request.traps.is_some() {
            faults.servers.lock().set(request.servers.unwrap_or_default());
        }
        if let Some(traps) = request.traps {
            faults.set_traps(traps);
        }
        if let Some(seconds) = request.clock_shift_s {
            self.context.driver().clock.set_shift(seconds);
        }
        if let Some(stalled) = request.engine_stalled {
            faults.engine_stalled.store(stalled, Ordering::Relaxed);
        }
        if let Some(is_broken) = request.runtime_broken.or(request.engine_stalled.and(Some(false))) {
            faults.runtime_broken.store(is_broken, Ordering::Relaxed);
        }
        if let Some(ppm) = request.clock_drift_ppm {
            faults.clock.set_drift(ppm);
            self.context.driver().clock_changed();
        }
        tracing::warn!(faults = ?self.injected_faults()?, "the injected faults were changed");
        Ok(())
    }

    pub(crate) fn heal_faults(&self) -> Result<(), OperatorError> {
        self.fault_injection()?.heal();
        self.context.driver().clock_changed();
        tracing::warn!("all injected faults are healed");
        Ok(())
    }

    /// A piece of the node's history file, which is empty at its end.
    pub(crate) async fn history_from(&self, offset: u64) -> Result<Vec<u8>, OperatorError> {
        self.fault_injection()?;
        let missing = |why: String| OperatorError::NotFound(format!("{} has no history: {why}", self.context.id()));
        let path = self.context.config().node.history.clone();
        let path = path
            .filter(|path| path.is_file())
            .ok_or_else(|| missing("start its agent with --history FILE".to_owned()))?;
        let read = tokio::task::spawn_blocking(move || {
            let (mut file, mut piece) = (File::open(path)?, Vec::new());
            file.seek(SeekFrom::Start(offset))?;
            file.take(HISTORY_PIECE_BYTES).read_to_end(&mut piece).map(|_| piece)
        });
        read.await.map_err(io::Error::other).flatten().map_err(|error| missing(error.to_string()))
    }

    /// Heals all faults, if this node has any.
    pub(crate) fn end_faults(&self) {
        if let Some(faults) = &self.faults {
            faults.heal();
        }
    }

    fn fault_injection(&self) -> Result<&Arc<Faults>, OperatorError> {
        let refused =
            "fault injection is disabled: start the agent with --enable-fault-injection, but never in production";
        self.faults.as_ref().ok_or_else(|| OperatorError::Forbidden(refused.to_owned()))
    }

    /// Resolves a node id or an address to the peer's mesh address.
    fn link_to(&self, peer: &str) -> Result<SocketAddr, OperatorError> {
        if let Ok(address) = peer.parse() {
            return Ok(address);
        }
        self.membership.peers().mesh_addr(peer).ok_or_else(|| {
            OperatorError::NotFound(format!(
                "no peer `{peer}` is known here: give a node id of `embermesh members`, or its mesh address"
            ))
        })
    }
}
