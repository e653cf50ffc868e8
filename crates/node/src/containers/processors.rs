//! Tells the core how busy the host's processors are, and how much of them its containers use.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::pressure::ProcessorUse;
use embermesh_engine::{Engine, ProcessorTimes};

use super::table::ContainerTable;
use crate::context::Context;

const PERIOD: Duration = Duration::from_secs(1);

struct Reading {
    /// The containers in `times`.
    numbers: Vec<u64>,
    times: ProcessorTimes,
}

/// Reads the processors' times each `PERIOD`.
pub(crate) struct ProcessorMeter {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) table: Arc<ContainerTable>,
    pub(super) context: Arc<Context>,
}

impl ProcessorMeter {
    pub(crate) async fn keep_processors_measured(&self) {
        let mut last = None;
        loop {
            let reading = self.read_processors().await;
            if let Some(used) = reading.as_ref().zip(last).and_then(|(reading, last)| reading.since(&last)) {
                self.context.step(Input::ProcessorsUsed(used));
            }
            last = reading;
            self.context.await_next_survey(PERIOD).await;
        }
    }

    async fn read_processors(&self) -> Option<Reading> {
        let numbers = self.context.driver().look(|core| core.inventory().measured_containers());
        let ids = Vec::from_iter(numbers.iter().map(|number| self.table.id_of(*number).to_string()));
        let engine = self.engine.clone();
        let times = self.context.lifecycle().blocking().run(move || engine.processor_times(&ids)).await.ok()??;
        Some(Reading { numbers, times })
    }
}

impl Reading {
    fn since(&self, before: &Self) -> Option<ProcessorUse> {
        let percent = |number: &u64| {
            let used = self.time_of(*number)?.saturating_sub(before.time_of(*number)?);
            Some((*number, self.times.percent_since(&before.times, used)))
        };
        Some(ProcessorUse {
            busy_percent: self.times.busy_percent_since(&before.times)?,
            available_percent: self.times.available_percent(),
            containers: self.numbers.iter().filter_map(percent).collect(),
        })
    }

    fn time_of(&self, container: u64) -> Option<Duration> {
        self.times.containers.get(self.numbers.iter().position(|number| *number == container)?).copied()
    }
}
