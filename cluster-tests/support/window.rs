//! Holds the protocol's windows open, so that a test can act in them however slow the machine is.

use std::thread;

use serde_json::json;

use super::faults::{faults, heal};
use super::{Agent, Mesh, Plan, soon, until};

impl Plan {
    /// Allows [`Mesh::with_stopped_clocks`] and [`Mesh::in_window`].
    pub(crate) fn holding_windows(self) -> Self {
        self.arg("--enable-fault-injection")
    }
}

impl Mesh {
    /// No deadline of any node's core passes during `act`.
    pub(crate) fn with_stopped_clocks<T>(&self, act: impl FnOnce() -> T) -> T {
        self.agents.iter().for_each(|agent| faults(agent, &json!({"clock_drift_ppm": -1_000_000})));
        let acted = act();
        heal(self);
        acted
    }

    /// Stops all clocks, lets `open` open an intent, and calls `act` with its id once `n` has heard of it. Returns
    /// what `open` returns after the clocks run again.
    pub(crate) fn in_window<T: Send>(&self, n: usize, open: impl FnOnce() -> T + Send, act: impl FnOnce(&str)) -> T {
        let intent =
            || self[n].get("/mesh/v1/intents").expect(200)["intents"][0]["intent_id"].as_str().map(str::to_owned);
        thread::scope(|scope| {
            let opened = self.with_stopped_clocks(|| {
                let opened = scope.spawn(open);
                act(&soon("the node hears of the intent", intent));
                opened
            });
            opened.join().unwrap()
        })
    }
}

#[track_caller]
pub(crate) fn await_veto(owner: &Agent) {
    until("the owner has counted a veto", || {
        owner.get("/mesh/v1/intents").expect(200)["intents"][0]["vetoes"][0].is_object()
    });
}
