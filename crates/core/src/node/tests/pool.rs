//! A node with an engine that answers at once, for tests of a full pool.

use super::*;
use crate::input::Advice;

/// What a paused container holds.
pub(super) const HELD_MB: u64 = 12;

pub(super) struct Pool {
    pub(super) rig: Rig,
    /// The runs in progress, oldest first: their action, container and id.
    running: Vec<(ActionId, u64, RunId)>,
    calls: u128,
    /// What a container holds when it is paused.
    pub(super) held_mb: u64,
    /// Otherwise its code loads for ever.
    pub(super) ends_starts: bool,
}

impl Pool {
    pub(super) fn of(memory_mb: u64) -> Self {
        Self::with(Config { memory_mb, ..Config::default() })
    }

    pub(super) fn with(config: Config) -> Self {
        let mut rig = Rig::with(config);
        rig.node = rig.node.with_estimates(Estimates::frozen()).with_prices(Prices::fixed(300 * MS));
        Self { rig, running: Vec::new(), calls: 0, held_mb: HELD_MB, ends_starts: true }
    }

    /// Completes the engine calls among the outputs, and those that follow. Returns all outputs.
    pub(super) fn settle(&mut self, mut out: Vec<Output>) -> Vec<Output> {
        let mut at = 0;
        while let Some(output) = out.get(at).cloned() {
            at += 1;
            let inputs = match output {
                Output::StartContainer { container, .. } if !self.ends_starts => {
                    vec![Input::ContainerCreated { container }]
                }
                Output::StartContainer { container, .. } => {
                    vec![
                        Input::ContainerCreated { container },
                        Input::MemoryHeld { container, held_mb: self.held_mb },
                        Input::ContainerReady { container },
                    ]
                }
                Output::Allow { container, allowance_mb } => {
                    vec![Input::AllowEnded { container, allowance_mb: Some(allowance_mb) }]
                }
                Output::StartCell { cell, .. } => vec![Input::CellReady { cell, held_mb: Some(HELD_MB) }],
                Output::RemoveCell { cell } => vec![Input::CellRemoved { cell }],
                Output::PauseContainer { container } => {
                    vec![Input::PauseEnded { container, charge_mb: Some(self.held_mb) }]
                }
                Output::ResumeContainer { container, .. } => vec![Input::ResumeEnded { container, ok: true }],
                Output::RemoveContainer { container, .. } => vec![Input::RemoveEnded { container }],
                Output::SendNotice { notice, .. } => {
                    vec![Input::NoticeAnswered { hash: notice.hash, advice: Advice::Start }]
                }
                Output::RunLocal { container, run, .. } => {
                    self.running.push((self.rig.node.pool[container].action.clone(), container, run));
                    continue;
                }
                _ => continue,
            };
            inputs.into_iter().for_each(|input| out.extend(self.rig.step(input)));
        }
        out
    }

    pub(super) fn step(&mut self, input: Input) -> Vec<Output> {
        let out = self.rig.step(input);
        self.settle(out)
    }

    pub(super) fn pass(&mut self, by: Micros) -> Vec<Output> {
        let (until, mut all) = (self.rig.now + by, Vec::new());
        while self.rig.now < until {
            let next = self.rig.node.next_deadline().map_or(until, |at| at.min(until));
            let out = self.rig.pass(next.since(self.rig.now));
            all.extend(self.settle(out));
        }
        all
    }

    /// Makes a call, whose run lasts until `end`.
    pub(super) fn call(&mut self, spec: &Arc<ActionSpec>) -> Vec<Output> {
        self.calls += 1;
        let out = self.rig.invoke(self.calls, spec);
        self.settle(out)
    }

    /// Ends the action's oldest run.
    pub(super) fn end(&mut self, spec: &ActionSpec) -> Vec<Output> {
        let at = self.running.iter().position(|(action, ..)| *action == spec.action).unwrap();
        self.end_at(at)
    }

    pub(super) fn end_newest(&mut self, spec: &ActionSpec) -> Vec<Output> {
        self.end_at(self.running.iter().rposition(|(action, ..)| *action == spec.action).unwrap())
    }

    fn end_at(&mut self, at: usize) -> Vec<Output> {
        let (_, container, run) = self.running.remove(at);
        self.step(Input::RunFinished { container, run, end: RunEnd::Answered })
    }

    /// Makes a call that has to run at once, and ends it a millisecond later.
    pub(super) fn run(&mut self, spec: &Arc<ActionSpec>) -> Vec<Output> {
        let mut out = self.call(spec);
        out.extend(self.pass(MS));
        out.extend(self.end(spec));
        out
    }

    pub(super) fn runs_of(&self, spec: &ActionSpec) -> usize {
        self.running.iter().filter(|(action, ..)| *action == spec.action).count()
    }

    pub(super) fn states_of(&self, spec: &ActionSpec) -> Vec<Lifecycle> {
        self.rig.node.pool.containers().filter(|c| c.action == spec.action).map(|c| c.state()).collect()
    }

    /// Gives `n2` a lease on the action's container for one run, which ends. The lease stays.
    pub(super) fn lend(&mut self, spec: &Arc<ActionSpec>) -> Vec<Output> {
        self.rig.peer("n2");
        self.calls += 1;
        let ask = Ask { number: self.calls as u64, wait_us: SECOND, run: Some(self.calls), ..ASK };
        let out = self.rig.reserve_out("n2", spec, ask);
        let mut out = self.settle(out);
        let Some(ReserveAnswer::Granted { granted, run: Some(run), .. }) = answered(&out) else { panic!("{out:?}") };
        out.extend(self.step(Input::RunFinished { container: granted.container.number, run, end: RunEnd::Answered }));
        out
    }

    /// `n2` vetoes all open intents.
    pub(super) fn veto(&mut self) {
        for IntentView { notice, .. } in self.rig.node.inventory().intents() {
            let (from, container, round) = (NodeId::new("n2"), notice.container, notice.round);
            self.step(Input::VetoReceived {
                from,
                container,
                round,
                hold_us: 30 * SECOND,
                reason: VetoReason::Operator,
            });
        }
    }
}

pub(super) fn functions<const N: usize>() -> [Arc<ActionSpec>; N] {
    std::array::from_fn(|n| named("ns", &format!("f{n}"), 1))
}
