//! Closed-loop traffic: each caller makes one blocking call after another at its node.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::clients::under_load;
use super::{Api, Mesh, Ran, until};

#[derive(Debug)]
pub(crate) struct ClosedLoop {
    callers: Vec<(Api, &'static str)>,
    params: Value,
    succeeded: AtomicUsize,
}

impl ClosedLoop {
    /// Each node gets one caller for each entry of `actions`.
    pub(crate) fn new(mesh: &Mesh, actions: &[&'static str], params: Value) -> Self {
        let callers = mesh.agents.iter().flat_map(|agent| actions.iter().map(|action| (**agent, *action))).collect();
        Self { callers, params, succeeded: AtomicUsize::new(0) }
    }

    /// Makes calls while `during` runs. Returns the result and the latency of each call.
    pub(crate) fn run(&self, during: impl FnOnce()) -> Vec<(Ran, Duration)> {
        let call = |caller: usize| {
            let ((api, action), began) = (self.callers[caller], Instant::now());
            let ran = api.invoke(action, &self.params);
            self.succeeded.fetch_add(usize::from(ran.status == 200), Ordering::Relaxed);
            (ran, began.elapsed())
        };
        under_load(self.callers.len(), call, during)
    }

    /// Waits until `calls` more calls have succeeded.
    #[track_caller]
    pub(crate) fn goes_on(&self, calls: usize) {
        let from = self.succeeded.load(Ordering::Relaxed);
        until("calls succeed", || self.succeeded.load(Ordering::Relaxed) >= from + calls);
    }

    /// Waits until each node has served the last of the actions. A call over a link that was just cut may fail.
    #[track_caller]
    pub(crate) fn all_serve(&self, mesh: &Mesh) {
        let (_, action) = self.callers.last().unwrap();
        for agent in &mesh.agents {
            until("the node serves", || agent.invoke(action, &self.params).status == 200);
        }
    }
}
