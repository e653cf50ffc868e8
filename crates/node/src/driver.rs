//! Executes the core's outputs and feeds the results back as inputs. The driver makes no decisions.
//!
//! One mutex guards the core, and any task with an input calls it inline. A request's task therefore takes its
//! assignment directly from its own step, without a channel. Outputs for other activations, the engine or peers are
//! dispatched after the lock is released.

mod core_mutex;
mod place;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use embermesh_core::cause::ColdCause;
use embermesh_core::input::{RemoteEnd, RunEnd};
use embermesh_core::output::{Cut, Output, Refusal, ReserveAnswer, SendReserve, SendRun, Served};
use embermesh_core::quota::{Namespace, Throttle};
use embermesh_core::{ActivationId, Input, NodeId, RequestId, RunId, StreamId, Time};
use embermesh_host::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep_until;

pub(crate) use core_mutex::{CoreMutex, Locked};
pub(crate) use place::Place;

/// Owns the core. Its mutex is held for microseconds at a time.
#[derive(Debug)]
pub(crate) struct Driver {
    core: CoreMutex<embermesh_core::Node>,
    /// How many times the mutex was locked.
    entered: AtomicU64,
    /// The number of the next call that asks to be admitted.
    next_call: AtomicU64,
    pub(crate) clock: Clock,
    /// The timer task's current deadline. A step wakes the task only if it needs an earlier one.
    armed: AtomicU64,
    earlier: Notify,
    waiting: Mutex<Waiting>,
    /// Weak, because the executor owns the driver.
    executor: Weak<dyn Executor>,
}

/// Executes the outputs that no task waits for.
pub(crate) trait Executor: Send + Sync {
    fn execute(&self, output: Output);
}

/// Tasks that wait for an output of another task's step.
#[derive(Debug, Default)]
struct Waiting {
    activations: HashMap<ActivationId, oneshot::Sender<Assignment>>,
    calls: HashMap<u64, oneshot::Sender<Option<Throttle>>>,
    streams: HashMap<StreamId, oneshot::Sender<Cut>>,
    reserves: HashMap<RequestId, Vec<oneshot::Sender<ReserveAnswer>>>,
}

/// The next action for the task of an activation that originated here.
#[derive(Debug)]
pub(crate) enum Assignment {
    Local {
        run: RunId,
        container: u64,
        attempt: u32,
        served: Served,
        cold: Option<Arc<ColdCause>>,
    },
    Leased(Arc<SendRun>),
    Reserve(Arc<SendReserve>),
    /// Run the components of a sequence, or a system action.
    Sequence(Place),
    /// Send a tick's request to a service.
    ServiceTick(Place),
    /// With the peers that failed to start a container for it.
    Refused(Refusal, Vec<NodeId>),
    Indeterminate,
}

/// An output for the caller of the step, or the channel on which it will arrive.
#[derive(Debug)]
pub(crate) enum StepOutput<T, W> {
    Now(T),
    Later(W),
}

impl Driver {
    pub(crate) fn new(core: embermesh_core::Node, clock: Clock, executor: Weak<dyn Executor>, on_panic: fn()) -> Self {
        Self {
            core: CoreMutex::new(core, on_panic),
            entered: AtomicU64::new(0),
            next_call: AtomicU64::new(0),
            clock,
            armed: AtomicU64::new(u64::MAX),
            earlier: Notify::new(),
            waiting: Mutex::default(),
            executor,
        }
    }

    /// Guards another of the core's state machines. A panic in it has the same end as one in a step.
    pub(crate) fn mutex<T>(&self, state: T) -> CoreMutex<T> {
        self.core.sibling(state)
    }

    /// Gives read access to the core. Protocol decisions must not depend on it.
    pub(crate) fn look<T>(&self, with: impl FnOnce(&embermesh_core::Node) -> T) -> T {
        with(&self.lock())
    }

    /// Wakes the timer task to recompute its deadline after the clock's rate has changed.
    pub(crate) fn clock_changed(&self) {
        self.earlier.notify_one();
    }

    /// How many times the core was stepped or read.
    pub(crate) fn entered(&self) -> u64 {
        self.entered.load(Ordering::Relaxed)
    }

    /// Feeds an input to the core and dispatches all outputs.
    pub(crate) fn step(&self, input: Input) {
        let outputs = {
            let mut core = self.lock();
            self.handle(&mut core, input)
        };
        self.carry_out(outputs);
    }

    /// Ticks the core before reading it, since the last step of an idle node may be long ago.
    pub(crate) fn look_now<T>(&self, with: impl FnOnce(&embermesh_core::Node) -> T) -> T {
        self.step(Input::Tick);
        self.look(with)
    }

    /// Feeds an input from an activation's task to the core. Returns the next assignment or a channel for it.
    pub(crate) fn step_for(
        &self,
        input: Input,
        id: ActivationId,
    ) -> StepOutput<Assignment, oneshot::Receiver<Assignment>> {
        let (own, outputs) = self.step_activation(input, id);
        self.carry_out(outputs);
        own
    }

    /// Like `step_for`, for the end of a dispatch. The flag is `true` if that dispatch certainly did not run.
    pub(crate) fn step_run_end(
        &self,
        input: Input,
        id: ActivationId,
    ) -> (StepOutput<Assignment, oneshot::Receiver<Assignment>>, bool) {
        let (own, outputs) = self.step_activation(input, id);
        let came_back = |output: &Output| matches!(output, Output::CameBack { activation } if *activation == id);
        let came_back = outputs.iter().any(came_back);
        self.carry_out(outputs);
        (own, came_back)
    }

    /// Cancels an activation whose caller has disconnected. Returns `true` if it will not run and its task can be
    /// dropped.
    pub(crate) fn cancel(&self, id: ActivationId) -> bool {
        let (gone, outputs) = {
            let mut core = self.lock();
            // If the core has already ended the activation, its task may still have to process that assignment.
            let under_way = core.knows_activation(id);
            let outputs = self.handle(&mut core, Input::InvokeCancelled { activation: id });
            // An activation that may have run is reported as indeterminate, and its task must create the record.
            let is_assigned = outputs.iter().any(|output| assigned_to(output) == Some(id));
            (under_way && !is_assigned && !core.knows_activation(id), outputs)
        };
        if gone {
            self.waiting.lock().activations.remove(&id);
        }
        self.carry_out(outputs);
        gone
    }

    /// Returns an unexecuted assignment to the core, which then forgets the activation.
    pub(crate) fn withdraw(&self, assignment: Assignment) {
        match assignment {
            Assignment::Local { run, container, .. } => {
                self.step(Input::RunFinished { container, run, end: RunEnd::Withdrawn });
            }
            Assignment::Leased(send) => {
                self.step(Input::RunAnswered { request: send.request.clone(), end: RemoteEnd::Withdrawn });
            }
            Assignment::Reserve(send) => self.step(Input::ReserveWithdrawn { request: send.request.clone() }),
            Assignment::Sequence(_)
            | Assignment::ServiceTick(_)
            | Assignment::Refused(..)
            | Assignment::Indeterminate => {}
        }
    }

    /// Asks the core to admit a call. Returns the call's number, and its refusal if any or a channel for that.
    pub(crate) fn step_call(
        &self,
        namespace: Namespace,
        bytes: u64,
    ) -> (u64, StepOutput<Option<Throttle>, oneshot::Receiver<Option<Throttle>>>) {
        let mut core = self.lock();
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let mut outputs = self.handle(&mut core, Input::CallArrived { namespace, call, bytes });
        let own =
            match take_out(&mut outputs, |output| matches!(output, Output::Admission { call: c, .. } if *c == call)) {
                Some(Output::Admission { throttle, .. }) => StepOutput::Now(throttle),
                _ => {
                    let (sender, receiver) = oneshot::channel();
                    self.waiting.lock().calls.insert(call, sender);
                    StepOutput::Later(receiver)
                }
            };
        drop(core);
        self.carry_out(outputs);
        (call, own)
    }

    /// A call no longer waits to be admitted.
    pub(crate) fn forget_call(&self, call: u64) {
        self.waiting.lock().calls.remove(&call);
    }

    /// The channel on which the core cuts the stream, until `forget_stream`.
    pub(crate) fn watch_stream(&self, stream: StreamId) -> oneshot::Receiver<Cut> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().streams.insert(stream, sender);
        receiver
    }

    pub(crate) fn forget_stream(&self, stream: StreamId) {
        self.waiting.lock().streams.remove(&stream);
    }

    /// Handles a peer's Reserve. Returns the response or a channel for it. Duplicate requests get the same response.
    pub(crate) fn step_reserve(
        &self,
        input: Input,
        request: &RequestId,
    ) -> StepOutput<ReserveAnswer, oneshot::Receiver<ReserveAnswer>> {
        let (own, outputs) = {
            let mut core = self.lock();
            let mut outputs = self.handle(&mut core, input);
            let is_own = |o: &Output| matches!(o, Output::AnswerReserve { request: r, .. } if r == request);
            let own = take_out(&mut outputs, is_own);
            let own = match own {
                Some(Output::AnswerReserve { answer, .. }) => StepOutput::Now(answer),
                _ => {
                    let (sender, receiver) = oneshot::channel();
                    self.waiting.lock().reserves.entry(request.clone()).or_default().push(sender);
                    StepOutput::Later(receiver)
                }
            };
            (own, outputs)
        };
        if let StepOutput::Now(answer) = &own {
            self.answer_waiting(request, &repeated(answer));
        }
        self.carry_out(outputs);
        own
    }

    /// Feeds an input to the core, returns the first output that `pick` accepts, and dispatches the others.
    pub(crate) fn step_and_pick<T>(&self, input: Input, pick: impl Fn(&Output) -> Option<T>) -> Option<T> {
        let mut outputs = {
            let mut core = self.lock();
            self.handle(&mut core, input)
        };
        let picked = take_out(&mut outputs, |output| pick(output).is_some()).and_then(|output| pick(&output));
        self.carry_out(outputs);
        picked
    }

    /// Ticks the core at each of its deadlines. Never returns.
    pub(crate) async fn run_timer(&self) {
        loop {
            let deadline = self.look(|core| core.next_deadline());
            let at = deadline.unwrap_or(Time::FAR);
            self.armed.store(at.0, Ordering::Relaxed);
            let moved = self.look(|core| core.next_deadline()).unwrap_or(Time::FAR) < at;
            if !moved {
                tokio::select! {
                    () = sleep_until(self.clock.instant(at)) => {}
                    () = self.earlier.notified() => continue,
                }
            }
            if self.clock.now() >= at {
                self.step(Input::Tick);
            }
        }
    }

    /// Feeds one input to the core, and wakes the timer task if the next deadline has moved earlier.
    fn handle(&self, core: &mut embermesh_core::Node, input: Input) -> Vec<Output> {
        let mut outputs = Vec::new();
        core.handle(self.clock.now(), input, &mut outputs);
        if let Some(at) = core.next_deadline()
            && at.0 < self.armed.load(Ordering::Relaxed)
        {
            self.earlier.notify_one();
        }
        outputs
    }

    /// Steps the core for an activation. Returns its assignment or a channel for it, and the remaining outputs.
    fn step_activation(
        &self,
        input: Input,
        id: ActivationId,
    ) -> (StepOutput<Assignment, oneshot::Receiver<Assignment>>, Vec<Output>) {
        let mut core = self.lock();
        let mut outputs = self.handle(&mut core, input);
        let own = take_out(&mut outputs, |output| assigned_to(output) == Some(id));
        let own = match own.and_then(assignment) {
            Some((_, assignment)) => StepOutput::Now(assignment),
            None => {
                // Register under the core's lock, so that the next step finds the channel.
                let (sender, receiver) = oneshot::channel();
                self.waiting.lock().activations.insert(id, sender);
                StepOutput::Later(receiver)
            }
        };
        (own, outputs)
    }

    fn lock(&self) -> Locked<'_, embermesh_core::Node> {
        self.entered.fetch_add(1, Ordering::Relaxed);
        self.core.lock()
    }

    fn carry_out(&self, outputs: Vec<Output>) {
        let mut executor = None;
        for output in outputs {
            match output {
                Output::AnswerReserve { request, answer } => self.answer_waiting(&request, &answer),
                Output::Admission { call, throttle } => {
                    drop(self.waiting.lock().calls.remove(&call).map(|task| task.send(throttle)))
                }
                Output::CutStream { stream, why } => {
                    self.waiting.lock().streams.remove(&stream).map(|task| task.send(why));
                }
                output if assigned_to(&output).is_some() => self.assign(output),
                // The executor is gone only after the node has stopped and been dropped.
                output => {
                    if let Some(executor) = executor.get_or_insert_with(|| self.executor.upgrade()) {
                        executor.execute(output);
                    }
                }
            }
        }
    }

    /// Sends an assignment to the activation's waiting task.
    fn assign(&self, output: Output) {
        let Some((id, assignment)) = assignment(output) else { return };
        let waiting = self.waiting.lock().activations.remove(&id);
        if waiting.is_none_or(|sender| sender.send(assignment).is_err()) {
            tracing::error!(activation = %id, "no task is waiting for this activation's assignment");
        }
    }

    fn answer_waiting(&self, request: &RequestId, answer: &ReserveAnswer) {
        let waiting = self.waiting.lock().reserves.remove(request);
        let again = repeated(answer);
        // The first request executes the run. Its duplicates wait for that run's result.
        for (n, sender) in waiting.into_iter().flatten().enumerate() {
            sender.send(if n == 0 { answer.clone() } else { again.clone() }).ok();
        }
    }
}

/// The response for a duplicate of the request.
fn repeated(answer: &ReserveAnswer) -> ReserveAnswer {
    let mut again = answer.clone();
    if let ReserveAnswer::Granted { first, .. } = &mut again {
        *first = false;
    }
    again
}

/// Removes the caller's output. The others keep their order, because the history is written in that order.
fn take_out(outputs: &mut Vec<Output>, is_own: impl Fn(&Output) -> bool) -> Option<Output> {
    outputs.iter().position(is_own).map(|at| outputs.remove(at))
}

fn assigned_to(output: &Output) -> Option<ActivationId> {
    match output {
        Output::RunLocal { activation, .. }
        | Output::Refuse { activation, .. }
        | Output::Indeterminate { activation } => Some(*activation),
        Output::SendRun(send) => Some(send.attempt.activation),
        Output::SendReserve(send) => send.run.map(|run| run.activation),
        _ => None,
    }
}

fn assignment(output: Output) -> Option<(ActivationId, Assignment)> {
    let id = assigned_to(&output)?;
    let assignment = match output {
        Output::RunLocal { run, container, attempt, served, cold, .. } => {
            Assignment::Local { run, container, attempt, served, cold }
        }
        Output::SendRun(send) => Assignment::Leased(send.into()),
        Output::SendReserve(send) => Assignment::Reserve(send.into()),
        Output::Refuse { refusal, failed_starters, .. } => Assignment::Refused(refusal, failed_starters),
        Output::Indeterminate { .. } => Assignment::Indeterminate,
        _ => return None,
    };
    Some((id, assignment))
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use embermesh_core::{Epoch, NodeId};

    use super::*;

    struct Nobody;

    impl Executor for Nobody {
        fn execute(&self, _: Output) {}
    }

    #[tokio::test]
    async fn only_a_panic_under_a_lock_of_the_core_is_reported() {
        static PANICS: AtomicU64 = AtomicU64::new(0);
        let core = embermesh_core::Node::new(NodeId::new("n1"), Epoch(1), Arc::default(), 1);
        let driver = Driver::new(core, Clock::with_drift(0), Weak::<Nobody>::new(), || {
            _ = PANICS.fetch_add(1, Ordering::Relaxed)
        });
        let panics_after = |work: &dyn Fn()| {
            assert!(catch_unwind(AssertUnwindSafe(work)).is_err());
            PANICS.load(Ordering::Relaxed)
        };
        let elsewhere = || {
            let _steps = std::mem::DropGuard::new(&driver, |driver| driver.step(Input::Tick));
            panic!("elsewhere");
        };
        assert_eq!([panics_after(&elsewhere), panics_after(&|| driver.look(|_| panic!("in the core")))], [0, 1]);
        assert_eq!(panics_after(&|| _ = driver.mutex(vec![0]).lock().remove(1)), 2);
    }

    #[test]
    fn what_a_step_wants_of_others_keeps_its_order_once_the_callers_part_is_taken_out() {
        let pause = |container| Output::PauseContainer { container };
        let mut outputs: Vec<Output> = (1..=4).map(pause).collect();
        let taken = take_out(&mut outputs, |output| matches!(output, Output::PauseContainer { container: 2 }));
        assert_eq!((taken, outputs), (Some(pause(2)), vec![pause(1), pause(3), pause(4)]));
    }
}
