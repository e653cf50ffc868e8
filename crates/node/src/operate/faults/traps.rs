//! Faults at a moment of the protocol. They watch the history, which is written before a step's messages leave.

use std::sync::Arc;

use embermesh_core::history::{Fact, Record};
use embermesh_core::output::IntentEnd;
use embermesh_types::fault_api::{Halt, Moment, Trap};

use super::Faults;
use crate::telemetry::history::HistorySink;

#[derive(Debug, Default)]
pub(super) struct Traps {
    set: Vec<Trap>,
    sprung: Option<Trap>,
}

#[derive(Debug)]
struct Watched {
    inner: Option<Arc<dyn HistorySink>>,
    faults: Arc<Faults>,
}

impl Faults {
    pub(crate) fn history(self: &Arc<Self>, inner: Option<Arc<dyn HistorySink>>) -> Arc<dyn HistorySink> {
        Arc::new(Watched { inner, faults: self.clone() })
    }

    /// A trap that has sprung does not spring again while it stays in the list.
    pub(crate) fn set_traps(&self, set: Vec<Trap>) {
        let mut traps = self.traps.lock();
        *traps = Traps { sprung: traps.sprung.filter(|trap| set.contains(trap)), set };
    }

    pub(crate) fn traps(&self) -> Vec<Trap> {
        self.traps.lock().set.clone()
    }

    pub fn sprung(&self) -> Option<Trap> {
        self.traps.lock().sprung
    }
}

impl HistorySink for Watched {
    fn write(&self, record: &Record) {
        let write = |record: &Record| self.inner.iter().for_each(|inner| inner.write(record));
        write(record);
        let Some(moment) = moment_of(&record.what) else { return };
        // Held during the halt, so that nobody takes the trap away and believes that it has not sprung.
        let mut traps = self.faults.traps.lock();
        let Some(trap) = traps.set.iter().copied().find(|trap| trap.on == moment && traps.sprung.is_none()) else {
            return;
        };
        traps.sprung = Some(trap);
        let halted = match trap.then {
            Halt::Kill => "killed",
            Halt::Stop => "stopped",
            Halt::Cut => "cut off",
        };
        let what = Fact::Injected { peer: None, effect: format!("is {halted} {}", moment.says()) };
        write(&Record { what, ..record.clone() });
        (self.faults.halt)(trap.then);
    }

    fn end(&self) {
        self.inner.iter().for_each(|inner| inner.end());
    }
}

fn moment_of(fact: &Fact) -> Option<Moment> {
    Some(match fact {
        Fact::Granted { .. } => Moment::Grant,
        Fact::BodySent { lease: Some(_), .. } => Moment::Run,
        Fact::Believes { slots: 0, .. } => Moment::LeaseEnd,
        Fact::Opened { .. } => Moment::Intent,
        Fact::IntentHeard { .. } => Moment::Window,
        Fact::Closed { end: IntentEnd::Committed, .. } => Moment::Commit,
        Fact::Promised { .. } => Moment::Accept,
        Fact::VolumeHeld => Moment::Hold,
        Fact::VolumeGiven { .. } => Moment::Give,
        Fact::VolumeTaken { .. } => Moment::Take,
        Fact::VolumeSealed { .. } => Moment::Seal,
        _ => return None,
    })
}
