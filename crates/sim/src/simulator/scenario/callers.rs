//! Makes a scenario's calls, and notes their outcomes as a client of the API would see them.

use std::collections::BTreeSet;
use std::time::Duration;

use embermesh_chaos::beats;
use embermesh_chaos::evidence::{Outcome, Record, Request};
use embermesh_chaos::load::Call;
use embermesh_chaos::scenario::Action;
use embermesh_chaos::stream::{Ending, Script};
use embermesh_node::invoke::invocation::{self, InvokeError, Invoked, Wait};
use embermesh_store::{ActivationRecord, ActivationStatus, Store as _};
use serde_json::json;

use crate::simulator::libc_overrides::WALL_S;
use crate::simulator::observer::may_still_run;
use crate::simulator::{Answered, Parameters, Pending, World, name_of, streams};

/// After this time the API turns a blocking call into a 202.
const BLOCKS_FOR: Duration = Duration::from_secs(60);
const CALL_TIMEOUT_MS: u64 = 100_000;
const POLL_EVERY_MS: u64 = 500;

pub(super) struct Callers {
    actions: Vec<Action>,
    began: Duration,
    requests: Vec<Request>,
    open: Vec<Open>,
    /// The 202s whose callers have seen no record yet.
    polling: Vec<(usize, Call)>,
    /// The pairs of node and action for which no probe has succeeded yet.
    pub(super) unserved: BTreeSet<(usize, usize)>,
}

struct Open {
    /// Its place in `requests`.
    at: usize,
    call: Call,
    /// `None` while the call waits for a stopped node.
    answer: Option<Pending<Answer>>,
}

enum Answer {
    Function(Result<Invoked, InvokeError>),
    Stream(Ending),
}

impl Callers {
    pub(super) fn new(actions: Vec<Action>, began: Duration) -> Self {
        Self { actions, began, requests: Vec::new(), open: Vec::new(), polling: Vec::new(), unserved: BTreeSet::new() }
    }

    pub(super) fn now_ms(&self, world: &World) -> u64 {
        (world.elapsed() - self.began).as_millis() as u64
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn unprobed(&self) -> BTreeSet<(usize, usize)> {
        &self.unserved
            - &self
                .open
                .iter()
                .filter(|open| open.call.is_probe)
                .map(|open| (open.call.node, open.call.action))
                .collect()
    }

    pub(super) fn call(&mut self, world: &World, call: Call) {
        let at = self.requests.len();
        self.requests.push(Request::new(
            at as u64 + 1,
            call,
            &name_of(call.node),
            &self.actions[call.action].name,
            self.now_ms(world),
        ));
        self.open.push(Open { at, call, answer: None });
    }

    /// Sends the calls that are due, and takes the answers that have come.
    pub(super) fn advance(&mut self, world: &World) {
        let now_ms = self.now_ms(world);
        self.open.retain_mut(|Open { at, call, answer }| {
            let request = &mut self.requests[*at];
            request.to_ms = now_ms;
            match answer {
                _ if world.is_paused(call.node) => return true,
                None => {
                    *answer = send(world, *call, &self.actions[call.action], request.n);
                    request.outcome = if answer.is_some() { Outcome::Silent } else { Outcome::Unreached };
                    return answer.is_some();
                }
                Some(answer) if !answer.is_over() => return now_ms - request.from_ms < CALL_TIMEOUT_MS,
                Some(answer) => {
                    request.outcome = answer.take().map_or(Outcome::Broken, |answer| classify(request, answer))
                }
            }
            match request.outcome {
                _ if call.is_probe && request.is_served() => _ = self.unserved.remove(&(call.node, call.action)),
                Outcome::Accepted => self.polling.push((*at, *call)),
                _ => {}
            }
            false
        });
        self.polling.retain(|(at, call)| {
            let request = &mut self.requests[*at];
            if let Some(id) =
                request.activation_id.as_ref().filter(|_| (now_ms - request.to_ms).is_multiple_of(POLL_EVERY_MS))
            {
                let stored = world.host(call.node).store().activation(self.actions[call.action].namespace(), id);
                request.seen = stored.ok().flatten().map(|record| summary(call.node, &record));
            }
            request.seen.is_none()
        });
    }

    /// All calls, and the records on all disks.
    pub(super) fn finish(self, world: &World) -> (Vec<Request>, Vec<Record>) {
        let records_at =
            |node| world.host(node).store().records().into_iter().map(move |record| summary(node, &record));
        (self.requests, (0..world.nodes()).flat_map(records_at).collect())
    }
}

fn send(world: &World, call: Call, action: &Action, n: u64) -> Option<Pending<Answer>> {
    if action.moves_volume(n) {
        let action = action.clone();
        world.begin(call.node, async move |node| streams::fetch_volume(&node, action.namespace(), &action.name).await);
    }
    if action.worker {
        let runs =
            (0..world.nodes()).flat_map(|node| world.engine(node).instances(&action.name)).any(|it| it.is_running);
        return world.begin(call.node, async move |_| Answer::Stream(beats::ending(runs)));
    }
    if action.is_service() {
        let (action, script) = (action.clone(), Script { n, ms: call.ms, reader: call.reader });
        return world.begin(call.node, async move |node| {
            Answer::Stream(streams::call(&node, action.namespace(), &action.name, script).await)
        });
    }
    let parameters =
        Parameters { call: if action.is_traceable() { n } else { 0 }, work_ms: call.ms, ..Parameters::default() };
    let namespace = action.namespace().to_owned();
    let invocation = invocation::Call {
        subject: namespace.clone(),
        namespace,
        name: action.name.clone(),
        params: json!(parameters).to_string().into(),
        transaction_id: format!("call-{n}"),
        trace: None,
    };
    world.begin(call.node, async move |node| {
        Answer::Function(node.invoke(invocation, if call.blocking { Wait::For(BLOCKS_FOR) } else { Wait::No }).await)
    })
}

fn classify(request: &mut Request, answer: Answer) -> Outcome {
    let record = match answer {
        Answer::Stream((outcome, said)) => {
            request.said = said;
            return outcome;
        }
        Answer::Function(Ok(Invoked::Ended(record))) => record,
        Answer::Function(Ok(Invoked::Accepted { activation_id })) => {
            request.activation_id = Some(activation_id);
            return Outcome::Accepted;
        }
        Answer::Function(Err(error)) => {
            request.said = error.to_string();
            return if may_still_run(&error, request.blocking) { Outcome::Unpromised } else { Outcome::Refused };
        }
    };
    request.activation_id = Some(record.activation_id.clone());
    let result = record.response.result.as_ref().map(|result| result.get()).unwrap_or_default();
    if !serde_json::from_str::<Answered>(result).is_ok_and(|answer| answer.activation == record.activation_id) {
        result.clone_into(&mut request.said);
    }
    match record.response.status {
        ActivationStatus::Success => Outcome::Answered,
        ActivationStatus::InternalError if is_indeterminate(&record) => Outcome::Indeterminate,
        ActivationStatus::InternalError => Outcome::Refused,
        _ => Outcome::Failed,
    }
}

fn summary(node: usize, record: &ActivationRecord) -> Record {
    // All times in a report count from the beginning of the simulation.
    let simulated = |unix_ms: u64| unix_ms.saturating_add_signed(-1000 * WALL_S);
    Record {
        node: name_of(node),
        activation_id: record.activation_id.clone(),
        status: record.response.status.code(),
        indeterminate: is_indeterminate(record),
        start_ms: simulated(record.start_ms),
        end_ms: simulated(record.end_ms),
    }
}

fn is_indeterminate(record: &ActivationRecord) -> bool {
    record.annotations.iter().any(|annotation| annotation.key == "indeterminate")
}
