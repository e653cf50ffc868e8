//! Holds the window of an intent open, so that a test can act in it however slow the machine is.

use std::thread;

use serde_json::json;

use super::faults::{faults, heal};
use super::{Agent, Mesh, Plan, soon, until};

impl Plan {
    /// Allows [`Mesh::in_window`].
    pub(crate) fn holding_windows(self) -> Self {
        self.arg("--enable-fault-injection")
    }
}

impl Mesh {
    /// Stops all clocks, lets `open` open an intent, and calls `act` with its id once `n` has heard of it. Returns
    /// what `open` returns after the clocks run again.
    pub(crate) fn in_window<T: Send>(&self, n: usize, open: impl FnOnce() -> T + Send, act: impl FnOnce(&str)) -> T {
        self.agents.iter().for_each(|agent| faults(agent, &json!({"clock_drift_ppm": -1_000_000})));
        thread::scope(|scope| {
            let opened = scope.spawn(open);
            let intent =
                || self[n].get("/mesh/v1/intents").expect(200)["intents"][0]["intent_id"].as_str().map(str::to_owned);
            act(&soon("the node hears of the intent", intent));
            heal(self);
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
