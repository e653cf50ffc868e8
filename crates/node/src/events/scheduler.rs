//! Wakes each own cursor at its time, and runs the ticks that have become durable. The cursor decides which ticks fire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::node::FORECAST_US;
use embermesh_core::policy::VetoReason;
use embermesh_core::price::MOST_START_US;
use embermesh_core::schedule::{Birth, Cursor, CursorId, Fate, Jump, tick_id};
use embermesh_core::{ActivationId, Input};
use embermesh_host::blocking::aside_if_large;
use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::json::Json;
use embermesh_types::name::EntityName;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

use super::open_ticks::fate_of_fire;
use super::schedules::{check_request, cursor_ids};
use super::triggers::Fire;
use super::{EventError, Events};
use crate::actions::parameters;
use crate::actions::registry::entity::{Collected as _, Schedule};
use crate::context::activation_id::hex;
use crate::invoke::invocation::{Call, InvokeError};
use crate::invoke::tick::Submitted;
use crate::services::tick;

/// The longest sleep, after which a change of the wall clock is noticed.
const LOOK_EVERY_MS: u64 = 1_000;
/// How often the core hears of a tick, and from how long before it: early enough for the slowest start.
const REPEAT_MS: u64 = FORECAST_US / 1_000;
const FORECAST_MS: u64 = MOST_START_US / 1_000 + 2 * REPEAT_MS;
/// The most actions of one tick for which containers are prepared.
const MOST_EXPECTED: usize = 16;

/// One time for each cursor.
#[derive(Default)]
struct Timers {
    by_time: BTreeSet<(u64, CursorId)>,
    by_cursor: BTreeMap<CursorId, u64>,
}

enum Fired {
    Action(Submitted),
    Trigger(Fire),
}

impl Timers {
    fn set(&mut self, id: CursorId, at_ms: Option<u64>) {
        if let Some(before) = self.by_cursor.remove(&id) {
            self.by_time.remove(&(before, id));
        }
        self.by_cursor.extend(at_ms.map(|at_ms| (id, at_ms)));
        self.by_time.extend(at_ms.map(|at_ms| (at_ms, id)));
    }
}

impl Events {
    pub(crate) async fn keep_time(self: Arc<Self>) {
        let (mut timers, mut before, mut woken) =
            (Timers::default(), (Instant::now(), self.context.wall_ms()), BTreeSet::new());
        loop {
            let due_ms = timers.by_time.first().map_or(u64::MAX, |(at_ms, _)| *at_ms);
            let pause = Duration::from_millis(due_ms.saturating_sub(self.context.wall_ms()).min(LOOK_EVERY_MS));
            tokio::select! {
                () = sleep(pause), if !timers.by_time.is_empty() || !woken.is_empty() => {}
                ids = self.cursors.to_advance.take() => woken.extend(ids),
                names = self.actions.changed_schedules.take() => woken.extend(names.iter().flat_map(|(namespace, name)| self.follow(namespace, name))),
            }
            let now_ms = self.context.wall_ms();
            let jump = Jump::between(before.1, now_ms, before.0.elapsed().as_millis() as u64);
            before = (Instant::now(), now_ms);
            if jump == Some(Jump::Back) {
                self.cursors.look(|custody| woken.extend(custody.own().keys()));
            }
            woken.extend(timers.by_time.iter().take_while(|(at_ms, _)| *at_ms <= now_ms).map(|(_, id)| id));
            if self.cursors.obstacle().is_some() {
                woken.iter().for_each(|id| timers.set(*id, None));
                self.cursors.look(|custody| woken.retain(|id| custody.own().contains_key(id)));
                continue;
            }
            for id in std::mem::take(&mut woken) {
                timers.set(id, self.advance(id, now_ms, jump == Some(Jump::Ahead)));
                consume_budget().await;
            }
        }
    }

    pub(crate) async fn run_ticks(self: Arc<Self>) {
        loop {
            for (at_ms, id, birth) in self.cursors.to_run.take().await {
                self.context.lifecycle().for_one_call(self.clone().run_tick(id, birth, at_ms));
            }
        }
    }

    /// Fires a schedule's target now, beside its ticks.
    pub(crate) async fn run_schedule(&self, name: &EntityName) -> Result<ActivationId, EventError> {
        let id = self.context.identity().new_activation_id();
        self.fire_target(id, &*self.schedule(name).await?, self.context.wall_ms() / 1_000 * 1_000, false)
            .await
            .map(|_| id)
    }

    /// Drops the cursors of that name whose schedule was deleted or moved. Returns the ids of all, dropped or not.
    fn follow(&self, namespace: &str, name: &str) -> Vec<CursorId> {
        let known = self.cursors.look(|custody| {
            Vec::from_iter(custody.range(cursor_ids(namespace, name)).map(|(id, cursor)| (*id, cursor.birth.clone())))
        });
        known.iter().for_each(|(id, birth)| drop(self.schedule_or_drop(*id, birth)));
        known.into_iter().map(|(id, _)| id).collect()
    }

    /// A cursor whose revision has not arrived yet stays.
    pub(super) fn schedule_or_drop(&self, id: CursorId, birth: &Birth) -> Option<Arc<Schedule>> {
        let entry = self.actions.registry().get_any(&birth.namespace, &birth.name)?;
        let is_newer = (entry.revision.counter, &entry.revision.node_id) > (birth.counter, &birth.node);
        let schedule = Schedule::of(&entry).cloned().filter(|schedule| schedule.birth() == *birth);
        if schedule.is_none() && is_newer {
            self.cursors.change(|custody| custody.remove(id));
        }
        schedule
    }

    /// Returns when to come back.
    fn advance(self: &Arc<Self>, id: CursorId, now_ms: u64, has_jumped: bool) -> Option<u64> {
        let birth = self.cursors.look(|custody| Some(custody.own().get(&id)?.birth.clone()))?;
        let schedule = self.schedule_or_drop(id, &birth)?;
        let plan = schedule.plan().ok()?;
        let (due_ms, inherited) = self.cursors.change(|custody| {
            custody.edit(id, |cursor| {
                self.counting(cursor, |cursor| cursor.advance(&plan, now_ms, has_jumped));
                (cursor.due_ms(), cursor.take_inherited())
            })
        })?;
        for at_ms in inherited {
            let (events, birth) = (self.clone(), birth.clone());
            self.context.lifecycle().for_one_call(async move { events.seek(id, &birth, at_ms).await });
        }
        if due_ms? > now_ms + FORECAST_MS {
            return Some(due_ms? - FORECAST_MS);
        }
        self.expect(&schedule, due_ms?);
        Some(due_ms? - due_ms?.saturating_sub(now_ms + 1) / REPEAT_MS * REPEAT_MS)
    }

    /// Changes a cursor, and counts the fates that this adds.
    fn counting(&self, cursor: &mut Cursor, with: impl FnOnce(&mut Cursor)) {
        let before = cursor.tally.counts.clone();
        with(cursor);
        for (fate, ticks) in &cursor.tally.counts {
            self.context.metrics().ticks[*fate as usize]
                .increment(ticks.saturating_sub(*before.get(fate).unwrap_or(&0)));
        }
    }

    /// Tells the core which actions the next tick will call, through triggers and sequences.
    fn expect(&self, schedule: &Schedule, due_ms: u64) {
        let (registry, in_us) =
            (self.actions.registry(), due_ms.saturating_sub(self.context.wall_ms()).min(FORECAST_MS) * 1_000);
        let mut calls = match self.own_trigger(&schedule.namespace, &schedule.target) {
            Some(trigger) => {
                let rules = registry.rules_of(&trigger.namespace, &trigger.name).into_iter();
                rules.filter(|rule| rule.is_active_for(&trigger)).map(|rule| rule.action.clone()).collect()
            }
            None => vec![schedule.target.clone()],
        };
        for _ in 0..MOST_EXPECTED {
            let Some(EntityName { namespace, name }) = calls.pop() else { return };
            let is_open =
                |owner: &str, name: &str| owner == schedule.namespace || registry.check_shared(owner, name).is_ok();
            match registry.get_called(&namespace, &name).filter(|entry| is_open(&entry.namespace, &entry.name)) {
                Some(entry) if entry.kind == Kind::Sequence => calls.extend(entry.components().iter().rev().cloned()),
                Some(entry) if entry.kind.has_containers() => self.context.step(Input::CallExpected {
                    spec: self.actions.catalog().spec(&entry),
                    in_us,
                    reason: VetoReason::Tick,
                }),
                _ => {}
            }
        }
    }

    async fn run_tick(self: Arc<Self>, id: CursorId, birth: Birth, at_ms: u64) {
        let Some(schedule) = self.schedule_or_drop(id, &birth) else { return };
        if schedule.is_paused {
            return self.end(id, at_ms, (Fate::Changed, String::new()));
        }
        if self.cursors.obstacle().is_some()
            && self.cursors.change(|custody| custody.edit(id, |cursor| cursor.put_back(at_ms))).is_some()
        {
            return self.cursors.to_advance.add([id]);
        }
        let untold = self.untold.token();
        let end = match self.fire_target(tick_id(id, at_ms), &schedule, at_ms, true).await {
            Ok(Fired::Action(submitted)) => self.await_fate(id, &birth, at_ms, submitted).await,
            Ok(Fired::Trigger(fire)) => Some(fate_of_fire(fire).await),
            Err(EventError::Invoke(InvokeError::Unconfirmed { .. })) => None,
            Err(error) => Some((Fate::Refused, error.to_string())),
        };
        let has_fired = end.as_ref().is_none_or(|(fate, _)| *fate != Fate::Refused);
        if let Some(end) = end {
            self.end(id, at_ms, end);
        } else {
            drop(untold);
            self.seek(id, &birth, at_ms).await;
        }
        if let Err(error) = Box::pin(self.after_alarm(&schedule, has_fired)).await {
            tracing::warn!(%error, trigger = %schedule.target, "an alarm that is over could not be cleaned up");
        }
        self.await_heir(id, at_ms).await;
    }

    async fn fire_target(
        &self,
        id: ActivationId,
        schedule: &Schedule,
        at_ms: u64,
        is_tick: bool,
    ) -> Result<Fired, EventError> {
        let call = call_of(id, schedule, at_ms);
        let Some(trigger) = self.own_trigger(&schedule.namespace, &schedule.target) else {
            let (target, call) = self.address(&schedule.target, call).await?;
            if target.action.kind != Kind::Service {
                return Ok(Fired::Action(self.invoker.submit(id, target, call, is_tick).await?));
            }
            check_request(&schedule.namespace, &target.action, &schedule.parameters)?;
            return Ok(Fired::Action(self.invoker.submit_unchanged(id, target, call).await?));
        };
        let idle =
            || EventError::Invalid(format!("trigger {} has no active rule: create or enable one", schedule.target));
        self.fire_rules(id, &trigger, call, None, is_tick).await?.map(Fired::Trigger).ok_or_else(idle)
    }

    pub(super) fn end(&self, id: CursorId, at_ms: u64, (fate, detail): (Fate, String)) {
        let end = |cursor: &mut Cursor| self.counting(cursor, |cursor| cursor.end(at_ms, fate, &detail));
        let has_queue = self.cursors.change(|custody| {
            custody.disputed(id).for_each(end);
            custody.edit(id, |cursor| {
                end(cursor);
                cursor.queued().next().is_some()
            })
        });
        self.cursors.to_advance.add((has_queue == Some(true)).then_some(id));
    }
}

pub(super) fn call_of(id: ActivationId, schedule: &Schedule, at_ms: u64) -> Call {
    let empty = Bytes::from_static(b"{}");
    let time = schedule
        .calendar()
        .ok()
        .filter(|_| !schedule.is_alarm())
        .map(|calendar| KeyValue::new(tick::TIME, Json::of(&calendar.shown(at_ms))));
    let defaults = schedule.parameters.iter().chain(&time);
    let params = aside_if_large(parameters::bytes_of(defaults.clone()), || parameters::with_defaults(defaults, &empty));
    Call {
        namespace: schedule.namespace.clone(),
        name: schedule.target.name.clone(),
        params: params.unwrap_or(empty),
        transaction_id: hex(id),
        trace: None,
        subject: schedule.namespace.clone(),
    }
}
