//! Makes a plan's schedule, and judges what the nodes show of it (T2, T3). The observer sees its ticks run (T1).
//!
//! ```text
//! Disturbed ─(all heals)─► Healed ─(a further tick has a fate)─► Pausing ─(no tick is open)─► Over
//! ```

use std::iter::successors;
use std::time::Duration;

use embermesh_chaos::schedule::{TICK, is_at_rest, pause};
use embermesh_core::schedule::{Interval, Tally, Timetable as _, tick_ms};
use embermesh_types::action::KeyValue;
use embermesh_types::event_api::{ScheduleBody, ScheduleView, Timing};
use embermesh_types::name::EntityName;
use serde_json::json;

use super::features::Schedule;
use super::runner::{NAMESPACE, READY};
use super::world::{Missed, Pending, World};

/// The shortest period that a schedule may have.
const EVERY: Interval = Interval { period_ms: 1_000, phase_ms: 0 };
const ASK_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Ticks {
    stage: Stage,
    made_ms: u64,
    /// The node that last showed the cursor as its own.
    firing: Option<String>,
    /// The node that was asked last, and when.
    asked: (usize, Duration),
    answer: Option<Pending<Option<ScheduleView>>>,
    /// A lost disk or a lasting cut may leave the schedule stopped.
    may_stop: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Disturbed,
    /// With the number of fates that was first shown afterwards.
    Healed(Option<u64>),
    Pausing,
    Over,
}

impl Ticks {
    pub(super) fn create(world: &mut World, schedule: &Schedule) -> Result<Self, Missed> {
        let body = ScheduleBody {
            target: Some(schedule.action.clone()),
            timing: Some(Timing { every: Some(format!("{}ms", EVERY.period_ms)), ..Timing::default() }),
            missed: Some(schedule.missed),
            overlap: Some(schedule.overlap),
            parameters: Some(vec![
                KeyValue::new("call", json!(TICK)),
                KeyValue::new("work_ms", json!(schedule.work_ms)),
            ]),
            ..ScheduleBody::default()
        };
        let made = world.begin(schedule.node, async move |node| {
            node.put_schedule(name(), body).await?;
            node.schedule(name()).await
        });
        let view = world
            .end("the schedule is made", READY, made)?
            .map_err(|error| format!("the schedule can't be made: {error}"))?;
        Ok(Self {
            stage: Stage::Disturbed,
            made_ms: view.since_ms,
            firing: view.node,
            asked: (schedule.node, world.elapsed()),
            answer: None,
            may_stop: false,
        })
    }

    /// Judges the last answer, and asks the next node.
    pub(super) fn check(&mut self, world: &World) -> Result<(), Missed> {
        if !world.has_lost_disk() && !(0..world.nodes()).any(|node| world.host(node).store().has_cursor()) {
            return Err("T3_cursor_is_kept: no disk has the schedule's cursor".to_owned());
        }
        if let Some(view) = self.answer.take_if(|answer| answer.is_over()).and_then(|answer| answer.take().flatten()) {
            self.note(world, &view);
            self.check_misses(world, &view)?;
            self.advance(&view);
        }
        if self.answer.is_none() && self.stage != Stage::Over && world.elapsed() >= self.asked.1 + ASK_EVERY {
            self.asked = ((self.asked.0 + 1) % world.nodes(), world.elapsed());
            let pauses = self.stage == Stage::Pausing;
            self.answer = world.begin(self.asked.0, async move |node| {
                if pauses {
                    node.put_schedule(name(), pause()).await.ok()?;
                }
                node.schedule(name()).await.ok()
            });
        }
        Ok(())
    }

    /// From now on the schedule has to fire. It is then paused, so that the mesh can come to rest.
    pub(super) fn heal(&mut self, may_stop: bool) {
        (self.stage, self.may_stop, self.answer) = (Stage::Healed(None), may_stop, None);
    }

    pub(super) fn settled(&self) -> Result<(), String> {
        match self.stage {
            Stage::Disturbed | Stage::Healed(_) => Err("T2_no_silent_miss: the schedule does not go on".to_owned()),
            Stage::Pausing => Err("T2_no_silent_miss: the paused schedule does not come to rest".to_owned()),
            Stage::Over => Ok(()),
        }
    }

    fn advance(&mut self, view: &ScheduleView) {
        let (fates, is_stopped) = (view.counts.values().sum(), view.problem.is_some());
        self.stage = match self.stage {
            Stage::Healed(_) if is_stopped && self.may_stop => Stage::Pausing,
            Stage::Healed(None) if !is_stopped => Stage::Healed(Some(fates)),
            Stage::Healed(Some(before)) if !is_stopped && fates != before => Stage::Pausing,
            Stage::Pausing if is_at_rest(view) || (is_stopped && self.may_stop) => Stage::Over,
            stage => stage,
        };
    }

    fn note(&mut self, world: &World, view: &ScheduleView) {
        let (observer, ScheduleView { state, node, counts, running, problem, .. }) = (world.observer(), view);
        observer
            .trace(&format!("the schedule is {state} at {node:?}: {counts:?}, {} open, {problem:?}", running.len()));
        observer.note(&format!("schedule {state}"));
        counts.keys().for_each(|fate| observer.note(&format!("tick: {}", fate.name())));
        if node.is_some() && std::mem::replace(&mut self.firing, node.clone()) != *node {
            observer.note("schedule taken over");
        }
    }

    /// Each tick before the one that ended last has run, is open, or is shown as a miss.
    fn check_misses(&self, world: &World, view: &ScheduleView) -> Result<(), Missed> {
        let firing =
            (0..world.nodes()).map(|node| world.host(node)).find(|host| view.node.as_ref() == Some(&host.name));
        let last_ms = view.last.as_ref().and_then(|last| tick_ms(&last.activation_id));
        // A view lacks the times of queued ticks and of old misses.
        let is_whole = view.queued == 0 && view.misses.len() < Tally::MOST_MISSES;
        let Some((firing, last_ms)) = firing.zip(last_ms).filter(|_| is_whole) else { return Ok(()) };
        // At a node whose clock is behind, ticks lie ahead again.
        let passed_ms = last_ms.min(firing.wall_ms());
        let mut begun = world.observer().ticks();
        begun.extend(view.running.iter().filter_map(|id| tick_ms(id)));
        let passed = successors(EVERY.after(self.made_ms), |ms| EVERY.after(*ms)).take_while(|ms| *ms <= passed_ms);
        let mut missed = passed.filter(|ms| !begun.contains(ms)).peekable();
        if missed.peek().is_some() {
            world.observer().note("missed tick looked up");
        }
        match missed.find(|ms| !view.shows_miss(*ms)) {
            Some(ms) => {
                Err(format!("T2_no_silent_miss: the tick at {ms} did not run, and is not among {:?}", view.misses))
            }
            None => Ok(()),
        }
    }
}

fn name() -> EntityName {
    EntityName::new(NAMESPACE, "each-second")
}
