//! Closed-loop traffic: each caller makes one blocking call after another at its node.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::clients::StopWhenDropped;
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
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let callers: Vec<_> =
                self.callers.iter().map(|(api, action)| scope.spawn(|| self.call_until(&stop, *api, action))).collect();
            let stopping = StopWhenDropped(&stop);
            during();
            drop(stopping);
            callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
        })
    }

    /// Waits until `calls` more calls have succeeded.
    #[track_caller]
    pub(crate) fn goes_on(&self, calls: usize) {
        let from = self.succeeded.load(Ordering::Relaxed);
        until("calls succeed", || self.succeeded.load(Ordering::Relaxed) >= from + calls);
    }

    fn call_until(&self, stop: &AtomicBool, api: Api, action: &str) -> Vec<(Ran, Duration)> {
        let mut results = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            let ran = api.invoke(action, &self.params);
            self.succeeded.fetch_add(usize::from(ran.status == 200), Ordering::Relaxed);
            results.push((ran, began.elapsed()));
        }
        results
    }
}
