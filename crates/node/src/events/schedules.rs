//! A schedule is an entry of the registry, which any node changes, and a cursor, which one node has. The node that
//! creates or moves a schedule makes its cursor, and the cursor follows all other changes.

use std::ops::RangeInclusive;
use std::sync::Arc;

use embermesh_core::ActivationId;
use embermesh_core::schedule::{Birth, Cursor, CursorId, MOST_TICKS, Plan, Policy, Timetable as _};
use embermesh_types::action::{Collection, EntryRevision, KeyValue, Kind};
use embermesh_types::event_api::{ScheduleBody, Timing};
use embermesh_types::json::ObjectWriter;
use embermesh_types::name::EntityName;

use super::cron_calendar::Calendar;
use super::{EventError, Events, Put, readings};
use crate::actions::registry::entity::{Action, Schedule, Trigger};
use crate::actions::registry::{Change, Metadata, RegistryError, ScheduleChange};
use crate::context::activation_id::hash;
use crate::invoke::invocation::InvokeError;
use crate::services::tick;

impl Schedule {
    /// What a PUT would make it from.
    pub(crate) fn body(&self) -> ScheduleBody {
        let Policy { missed, catch_up, overlap } = self.policy;
        ScheduleBody {
            target: Some(self.target.to_string()),
            timing: Some(self.timing.clone()),
            missed: Some(missed),
            catch_up: Some(catch_up),
            overlap: Some(overlap),
            paused: Some(self.is_paused),
            parameters: Some(self.parameters.to_vec()),
            annotations: Some(self.annotations.to_vec()),
        }
    }

    /// It fails for a zone that only another host knows.
    pub(super) fn calendar(&self) -> Result<Calendar, String> {
        Calendar::parse(&self.timing)
    }

    pub(super) fn plan(&self) -> Result<Plan<Calendar>, String> {
        Ok(Plan {
            timetable: (!self.is_paused).then(|| self.calendar()).transpose()?,
            since_ms: self.since_ms,
            policy: self.policy,
        })
    }

    pub(super) fn birth(&self) -> Birth {
        let EntryRevision { counter, node_id: node } = self.born.clone();
        Birth { namespace: self.namespace.clone(), name: self.name.clone(), counter, node }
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
pub(crate) fn change_of(body: ScheduleBody, namespace: &str) -> ScheduleChange {
    ScheduleChange {
        metadata: Metadata { parameters: body.parameters, annotations: body.annotations, ..Metadata::default() },
        target: body.target.map(|target| EntityName::parse(&target, namespace)),
        timing: body.timing,
        missed: body.missed,
        catch_up: body.catch_up,
        overlap: body.overlap,
        is_paused: body.paused,
        ..ScheduleChange::default()
    }
}

/// Fails unless a schedule of the namespace can send the service a request with these parameters.
pub(super) fn check_request(namespace: &str, service: &Action, parameters: &[KeyValue]) -> Result<(), EventError> {
    // A shared package does not open a service to other namespaces.
    if service.namespace != namespace {
        let name = service.full_name();
        return Err(EventError::Invalid(format!(
            "{name} is a service of another namespace: create the schedule there"
        )));
    }
    let mut params = ObjectWriter::with_capacity(256);
    parameters.iter().for_each(|parameter| params.member(&parameter.key, &parameter.value));
    tick::request_of(service, &params.finish()).map(drop).map_err(EventError::Invalid)
}

impl Events {
    pub(crate) async fn schedule(
        &self,
        EntityName { namespace, name }: &EntityName,
    ) -> Result<Arc<Schedule>, RegistryError> {
        self.actions.find(namespace, &Schedule::entry_name(name)).await
    }

    pub(crate) async fn put_schedule(
        &self,
        name: &EntityName,
        mut change: ScheduleChange,
        put: Put,
    ) -> Result<Arc<Schedule>, EventError> {
        let before = match self.newest_schedule(name).await {
            Err(missing) if put.overwrite && change.target.is_none() => return Err(missing.into()),
            found => found.ok(),
        };
        let (now_ms, invalid) = (self.context.wall_ms(), |why: String| Err(EventError::Invalid(why)));
        if let Some(timing) = change.timing.as_mut().filter(|_| !put.is_import) {
            let stored = before.as_ref().map(|before| before.timing.clone()).unwrap_or_default();
            readings::check_zones(timing, &stored).map_err(EventError::Invalid)?;
            readings::settle(timing, &stored);
        }
        let has_new_timing =
            before.as_ref().is_none_or(|before| change.timing.as_ref().is_some_and(|timing| *timing != before.timing));
        if has_new_timing {
            let calendar = Calendar::parse(&change.timing.clone().unwrap_or_default()).map_err(EventError::Invalid)?;
            if calendar.after(now_ms).is_none() && !put.is_import {
                return invalid(format!(
                    "the schedule would never fire: give a time that comes after {}",
                    calendar.shown(now_ms - now_ms % 1_000)
                ));
            }
        }
        if let Some(ticks) = change.catch_up.filter(|ticks| !(1..=MOST_TICKS).contains(ticks)) {
            return invalid(format!("catch_up {ticks} is out of range: give 1 to {MOST_TICKS}"));
        }
        if let Some(target) = change.target.as_ref().filter(|_| !put.is_import) {
            self.actions.check_borrowed(&name.namespace, target)?;
        }
        match &change.target {
            None if before.is_none() => {
                return invalid("the schedule has no `target`: name an action or a trigger".to_owned());
            }
            Some(target)
                if !put.is_import
                    && self.actions.find_action(&target.namespace, &target.name).await.is_none()
                    && self.own_trigger(&name.namespace, target).is_none() =>
            {
                return invalid(format!("there is no action or trigger {target} to fire: create it first"));
            }
            _ => {}
        }
        if !put.is_import {
            self.check_changed_request(&name.namespace, &change, before.as_deref())?;
        }
        if has_new_timing || before.zip(change.is_paused).is_some_and(|(before, paused)| paused != before.is_paused) {
            change.since_ms = Some(now_ms);
        }
        self.write_schedule(name, change, put.overwrite, Cursor::default()).await
    }

    /// What other tools would read differently in the timing that was `sent` for the schedule.
    pub(crate) fn timing_warnings(&self, schedule: &Schedule, sent: &Timing) -> Vec<String> {
        readings::warnings(&schedule.timing, sent, self.context.wall_ms())
    }

    /// Gives a stopped schedule a new cursor at this node. A node that has the old one drops it when it learns of this.
    pub(crate) async fn move_schedule(&self, name: &EntityName) -> Result<Arc<Schedule>, EventError> {
        let schedule = self.newest_schedule(name).await?;
        let (mut standings, slow) = self.standings(&[schedule.cursor_id()]).await;
        slow.map_or(Ok(()), |peer| Err(EventError::Unanswered(peer)))?;
        let known = match standings.pop_first() {
            Some((_, standing)) if standing.problem.is_none() => return Err(EventError::NotStopped(standing.node)),
            Some((_, standing)) => standing.cursor,
            None if schedule.is_paused => Cursor::default(),
            None => Cursor::lost(schedule.since_ms),
        };
        let change =
            ScheduleChange { moves: true, since_ms: Some(self.context.wall_ms()), ..ScheduleChange::default() };
        self.write_schedule(name, change, true, known).await
    }

    pub(crate) async fn delete_schedule(&self, name: &EntityName) -> Result<(), EventError> {
        let entry = self.newest_schedule(name).await?;
        Ok(self.actions.delete(Collection::Schedules, &entry.namespace, &entry.name).await.map(drop)?)
    }

    pub(super) fn own_trigger(&self, namespace: &str, name: &EntityName) -> Option<Arc<Trigger>> {
        self.actions.registry().get_as(namespace, &name.name).ok().filter(|_| name.namespace == namespace)
    }

    /// Other changes pass, so that the schedule of a function that has become a service can be paused.
    fn check_changed_request(
        &self,
        namespace: &str,
        change: &ScheduleChange,
        before: Option<&Schedule>,
    ) -> Result<(), EventError> {
        let given = change.metadata.parameters.as_deref();
        let target = change.target.as_ref().or(given.and(before).map(|before| &before.target));
        let action = target.and_then(|target| self.actions.registry().get_called(&target.namespace, &target.name));
        let Some(service) = action.filter(|action| action.kind == Kind::Service) else { return Ok(()) };
        check_request(namespace, &service, given.or(before.map(|before| &before.parameters[..])).unwrap_or_default())
    }

    /// Asks the peers, because the change of an outdated revision could name a cursor that is gone.
    async fn newest_schedule(
        &self,
        EntityName { namespace, name }: &EntityName,
    ) -> Result<Arc<Schedule>, RegistryError> {
        self.actions.look_up_at_peers(namespace, &Schedule::entry_name(name)).await;
        self.actions.registry().get_as(namespace, &Schedule::entry_name(name))
    }

    async fn write_schedule(
        &self,
        name: &EntityName,
        change: ScheduleChange,
        overwrite: bool,
        known: Cursor,
    ) -> Result<Arc<Schedule>, EventError> {
        // A node that is going could not hand a new cursor over.
        if self.journal.promises_no_more() {
            return Err(InvokeError::Draining.into());
        }
        let change = Change::Schedule(Box::new(change));
        let entity =
            self.actions.put_here(&name.namespace, &Schedule::entry_name(&name.name), change, None, overwrite).await?;
        let schedule = entity.typed::<Schedule>()?;
        let is_born = schedule.born == schedule.revision;
        let insert =
            async { !is_born || self.cursors.insert(schedule.cursor_id(), known.reborn(schedule.birth())).await };
        let (is_durable, ()) = tokio::join!(insert, self.actions.push_to_peers(std::slice::from_ref(&entity)));
        if is_durable { Ok(schedule) } else { Err(EventError::Unconfirmed) }
    }
}
