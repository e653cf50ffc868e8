//! A tick whose target is a service. Like a sequence, it is an activation without a container: its request gets the slot.
//!
//! The journal has it as dispatched from its acceptance on, so no restart or takeover sends the request again.

use super::invocation::InvokeError;
use super::record::Ended;
use super::tick::YIELDED;
use super::{Activation, Invoker};
use crate::driver::Place;

const STOPPED: &str =
    "The node stopped before the service had answered: whether the request ran to its end is not known.";

impl Invoker {
    /// A drain waits until the `place` is dropped.
    pub(super) async fn run_service_tick(&self, tick: &Activation, _place: Place) -> Result<Ended, InvokeError> {
        let system = self.system.upgrade().ok_or(InvokeError::Draining)?;
        let waited = tick.arrived.elapsed();
        let yielded = tick.watch().map(|watch| watch.yielded.clone()).unwrap_or_default();
        tokio::select! {
            () = yielded.cancelled() => Ok(Ended::indeterminate(tick, YIELDED)),
            outcome = system.send_tick(tick) => {
                Ok(Ended { waited, indeterminate: outcome.is_interrupted, ..Ended::without_run(tick, outcome) })
            }
            () = self.context.lifecycle().stopped() => Ok(Ended::indeterminate(tick, STOPPED)),
        }
    }
}
