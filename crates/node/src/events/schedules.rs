//! A schedule is an entry of the registry, which any node changes, and a cursor, which one node has. The node that
//! creates or moves a schedule makes its cursor, and the cursor follows all other changes.

use std::ops::RangeInclusive;
use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_core::schedule::{Birth, Cursor, CursorId, MOST_TICKS, Plan, Policy, Timetable as _};
use embermesh_types::action::{ActionEntry, Collection, EntryRevision, Kind};
use embermesh_types::event_api::{ScheduleBody, Timing};
use embermesh_types::marks::BORN;
use embermesh_types::name::{EntityName, SCHEDULE_PREFIX};
use serde_json::{Value, json};

use super::cron_calendar::Calendar;
use super::{EventError, Events, Put};
use crate::actions::registry::{ActionChange, RegistryError};
use crate::context::activation_id::hash;
use crate::invoke::invocation::InvokeError;

const TIMING: &str = "timing";
const MISSED: &str = "missed";
const CATCH_UP: &str = "catch_up";
const OVERLAP: &str = "overlap";
const PAUSED: &str = "paused";
const SINCE: &str = "since_ms";
const USUAL_CATCH_UP: usize = 10;

/// A schedule's entry that is not deleted.
#[derive(Clone)]
pub(crate) struct Schedule(pub(crate) Arc<ActionEntry>);

impl Schedule {
    /// What a PUT would make it from.
    pub(crate) fn body(&self) -> ScheduleBody {
        let Policy { missed, catch_up, overlap } = self.policy();
        ScheduleBody {
            target: Some(self.target().to_string()),
            timing: Some(self.timing()),
            missed: Some(missed),
            catch_up: Some(catch_up),
            overlap: Some(overlap),
            paused: Some(self.is_paused()),
            parameters: Some(self.0.parameters.clone()),
            annotations: Some(self.0.annotations.clone()),
        }
    }

    pub(super) fn target(&self) -> &EntityName {
        &self.0.components[0]
    }

    pub(super) fn timing(&self) -> Timing {
        self.0.mark(TIMING).unwrap_or_default()
    }

    /// It fails for a zone that only another host knows.
    pub(super) fn calendar(&self) -> Result<Calendar, String> {
        Calendar::parse(&self.timing())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.0.mark(PAUSED) == Some(true)
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.0.mark(SINCE).unwrap_or(self.0.updated_ms)
    }

    pub(super) fn policy(&self) -> Policy {
        Policy {
            missed: self.0.mark(MISSED).unwrap_or_default(),
            catch_up: self.0.mark(CATCH_UP).unwrap_or(USUAL_CATCH_UP).min(MOST_TICKS),
            overlap: self.0.mark(OVERLAP).unwrap_or_default(),
        }
    }

    pub(super) fn plan(&self) -> Result<Plan<Calendar>, String> {
        Ok(Plan {
            timetable: (!self.is_paused()).then(|| self.calendar()).transpose()?,
            since_ms: self.since_ms(),
            policy: self.policy(),
        })
    }

    pub(super) fn birth(&self) -> Birth {
        let EntryRevision { counter, node_id: node } = self.0.born().unwrap_or_else(|| self.0.revision.clone());
        Birth { namespace: self.0.namespace.clone(), name: self.0.name.clone(), counter, node }
    }

    pub(super) fn cursor_id(&self) -> CursorId {
        let Birth { namespace, name, counter, node } = self.birth();
        ActivationId(
            cursor_ids(&namespace, &name).start().0
                | u128::from(hash(format!("{namespace}/{name}/{counter}@{node}").as_bytes())),
        )
    }
}

/// The ids of all cursors that a name may ever have.
pub(super) fn cursor_ids(namespace: &str, entry_name: &str) -> RangeInclusive<CursorId> {
    let first = u128::from(hash(format!("{namespace}/{entry_name}").as_bytes())) << u64::BITS;
    ActivationId(first)..=ActivationId(first | u128::from(u64::MAX))
}

/// The change that a body asks for. A target without a namespace is in that of the schedule.
pub(crate) fn change_of(body: ScheduleBody, namespace: &str) -> ActionChange {
    let marks = [
        (TIMING, json!(body.timing)),
        (MISSED, json!(body.missed)),
        (CATCH_UP, json!(body.catch_up)),
        (OVERLAP, json!(body.overlap)),
        (PAUSED, json!(body.paused)),
    ];
    ActionChange {
        kind: Some(Kind::Schedule),
        components: body.target.map(|target| vec![EntityName::parse(&target, namespace)]),
        parameters: body.parameters,
        annotations: body.annotations,
        marks: marks.into_iter().filter(|(_, value)| !value.is_null()).collect(),
        ..ActionChange::default()
    }
}

fn entry_name(name: &str) -> String {
    [SCHEDULE_PREFIX, name].concat()
}

impl Events {
    pub(crate) async fn schedule(
        &self,
        EntityName { namespace, name }: &EntityName,
    ) -> Result<Schedule, RegistryError> {
        self.actions.find_entry(Collection::Schedules, namespace, &entry_name(name)).await.map(Schedule)
    }

    pub(crate) async fn put_schedule(
        &self,
        name: &EntityName,
        mut change: ActionChange,
        put: Put,
    ) -> Result<Schedule, EventError> {
        let before = match self.newest_schedule(name).await {
            Err(missing) if put.overwrite && change.components.is_none() => return Err(missing.into()),
            found => found.ok(),
        };
        let (now_ms, invalid) = (self.context.wall_ms(), |why: String| Err(EventError::Invalid(why)));
        let has_new_timing = before
            .as_ref()
            .is_none_or(|before| change.marks.get(TIMING).is_some_and(|timing| *timing != json!(before.timing())));
        if has_new_timing {
            let timing = change.marks.get(TIMING).and_then(|timing| serde_json::from_value(timing.clone()).ok());
            let calendar = Calendar::parse(&timing.unwrap_or_default()).map_err(EventError::Invalid)?;
            if calendar.after(now_ms).is_none() && !put.is_import {
                return invalid(format!(
                    "the schedule would never fire: give a time that comes after {}",
                    calendar.shown(now_ms - now_ms % 1_000)
                ));
            }
        }
        if let Some(ticks) =
            change.marks.get(CATCH_UP).and_then(Value::as_u64).filter(|ticks| !(1..=MOST_TICKS as u64).contains(ticks))
        {
            return invalid(format!("catch_up {ticks} is out of range: give 1 to {MOST_TICKS}"));
        }
        for foreign in
            change.components.iter().flatten().filter(|target| target.namespace != name.namespace && !put.is_import)
        {
            self.actions.registry().check_shared(&foreign.namespace, &foreign.name)?;
        }
        match change.components.as_deref() {
            None if before.is_none() => {
                return invalid("the schedule has no `target`: name an action or a trigger".to_owned());
            }
            Some([target])
                if !put.is_import
                    && self.actions.find_action(&target.namespace, &target.name).await.is_none()
                    && self.own_trigger(&name.namespace, target).is_none() =>
            {
                return invalid(format!("there is no action or trigger {target} to fire: create it first"));
            }
            _ => {}
        }
        if has_new_timing
            || before.zip(change.marks.get(PAUSED)).is_some_and(|(before, paused)| *paused != before.is_paused())
        {
            change.marks.insert(SINCE, now_ms.into());
        }
        self.write_schedule(name, change, put.overwrite, Cursor::default()).await
    }

    /// Gives a stopped schedule a new cursor at this node. A node that has the old one drops it when it learns of this.
    pub(crate) async fn move_schedule(&self, name: &EntityName) -> Result<Schedule, EventError> {
        let schedule = self.newest_schedule(name).await?;
        let (mut standings, slow) = self.standings(&[schedule.cursor_id()]).await;
        slow.map_or(Ok(()), |peer| Err(EventError::Unanswered(peer)))?;
        let known = match standings.pop_first() {
            Some((_, standing)) if standing.problem.is_none() => return Err(EventError::NotStopped(standing.node)),
            Some((_, standing)) => standing.cursor,
            None if schedule.is_paused() => Cursor::default(),
            None => Cursor::lost(schedule.since_ms()),
        };
        let marks = [(BORN, Value::Null), (SINCE, self.context.wall_ms().into())].into();
        self.write_schedule(
            name,
            ActionChange { kind: Some(Kind::Schedule), marks, ..ActionChange::default() },
            true,
            known,
        )
        .await
    }

    pub(crate) async fn delete_schedule(&self, name: &EntityName) -> Result<(), EventError> {
        let Schedule(entry) = self.newest_schedule(name).await?;
        Ok(self.actions.delete(Collection::Schedules, &entry.namespace, &entry.name).await.map(drop)?)
    }

    pub(super) fn own_trigger(&self, namespace: &str, name: &EntityName) -> Option<Arc<ActionEntry>> {
        self.actions
            .registry()
            .get(namespace, &name.name)
            .filter(|entry| entry.kind == Kind::Trigger && name.namespace == namespace)
    }

    /// Asks the peers, because the change of an outdated revision could name a cursor that is gone.
    async fn newest_schedule(&self, EntityName { namespace, name }: &EntityName) -> Result<Schedule, RegistryError> {
        self.actions.look_up_at_peers(namespace, &entry_name(name)).await;
        self.actions.registry().get_in(Collection::Schedules, namespace, &entry_name(name)).map(Schedule)
    }

    async fn write_schedule(
        &self,
        name: &EntityName,
        change: ActionChange,
        overwrite: bool,
        known: Cursor,
    ) -> Result<Schedule, EventError> {
        // A node that is going could not hand a new cursor over.
        if self.journal.promises_no_more() {
            return Err(InvokeError::Draining.into());
        }
        let schedule =
            Schedule(self.actions.put_here(&name.namespace, &entry_name(&name.name), change, None, overwrite).await?);
        let is_born = schedule.0.born().as_ref() == Some(&schedule.0.revision);
        let insert =
            async { !is_born || self.cursors.insert(schedule.cursor_id(), known.reborn(schedule.birth())).await };
        let (is_durable, ()) = tokio::join!(insert, self.actions.push_to_peers(std::slice::from_ref(&schedule.0)));
        if is_durable { Ok(schedule) } else { Err(EventError::Unconfirmed) }
    }
}
