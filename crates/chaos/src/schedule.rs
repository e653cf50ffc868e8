//! The schedule of a workload.

use embermesh_types::action::KeyValue;
use embermesh_types::event_api::{ScheduleBody, ScheduleView, Timing};
use embermesh_types::name::EntityName;
use serde_json::Value;

use crate::scenario::{Action, Scenario};

/// The number of the call in the notes of all ticks.
pub const TICK: u64 = 1 << 52;

impl Scenario {
    /// The schedule has the name of its action.
    pub fn schedule_name(&self) -> Option<EntityName> {
        self.workload
            .schedule
            .and(self.actions().first())
            .map(|action| EntityName::new(action.namespace(), &action.name))
    }

    pub fn schedule_body(&self, parameters: impl Fn(&Action) -> Value) -> ScheduleBody {
        let action = self.workload.actions.first();
        let pairs =
            |all: Value| Some(all.as_object()?.iter().map(|(key, value)| KeyValue::new(key, value.clone())).collect());
        ScheduleBody {
            target: action.map(|action| action.name.clone()),
            timing: Some(Timing {
                every: self.workload.schedule.map(|period| period.to_string()),
                ..Timing::default()
            }),
            missed: self.workload.missed,
            parameters: action.map(parameters).and_then(pairs),
            ..ScheduleBody::default()
        }
    }
}

/// Lets the mesh come to rest.
pub fn pause() -> ScheduleBody {
    ScheduleBody { paused: Some(true), ..ScheduleBody::default() }
}

pub fn is_at_rest(view: &ScheduleView) -> bool {
    view.problem.is_none() && view.running.is_empty() && view.queued == 0
}
