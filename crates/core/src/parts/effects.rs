//! What a step has caused so far: outputs for the driver, records for the history, and actions to be served.

use crate::config::Config;
use crate::history::{Fact, Premises, Record};
use crate::ids::{ActionId, Epoch, NodeId};
use crate::output::{Event, Output};
use crate::parts::dirty::Dirty;
use crate::time::Time;

#[derive(Debug, Clone, Default)]
pub(crate) struct Effects {
    /// During a step, this is the driver's own list.
    pub(crate) outputs: Vec<Output>,
    pub(crate) dirty: Dirty,
    /// Set if the node records its history.
    stamp: Option<Stamp>,
}

/// What the history records of one step have in common.
#[derive(Debug, Clone)]
struct Stamp {
    node: NodeId,
    epoch: Epoch,
    step: u64,
    at: Time,
}

impl Effects {
    pub(crate) fn begin_history(&mut self, node: NodeId, epoch: Epoch) {
        self.stamp = Some(Stamp { node, epoch, step: 0, at: Time::default() });
    }

    pub(crate) fn has_history(&self) -> bool {
        self.stamp.is_some()
    }

    #[inline]
    pub(crate) fn begin_step(&mut self, now: Time, cfg: &Config) {
        let Some(stamp) = &mut self.stamp else { return };
        stamp.step += 1;
        stamp.at = now;
        if stamp.step == 1 {
            self.record(|| Fact::Began(Premises::of(cfg)));
        }
    }

    pub(crate) fn emit(&mut self, output: Output) {
        if self.has_history()
            && let Some(what) = Fact::of_output(&output)
        {
            self.record(|| what);
        }
        self.outputs.push(output);
    }

    pub(crate) fn note(&mut self, event: Event) {
        self.emit(Output::Event(event));
    }

    pub(crate) fn record(&mut self, what: impl FnOnce() -> Fact) {
        if let Some(Stamp { ref node, epoch, step, at }) = self.stamp {
            self.outputs.push(Output::History(Box::new(Record { at, node: node.clone(), epoch, step, what: what() })));
        }
    }

    /// Marks an action to be served before the step ends.
    pub(crate) fn touch(&mut self, action: &ActionId) {
        self.dirty.mark(action);
    }
}
