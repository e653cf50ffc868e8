//! One node at a time: each transition and each refusal, told by what goes in and what comes out.

#![allow(clippy::unwrap_used)]

/// For each output of the given shape, in order, the given value.
macro_rules! pick {
    ($out:expr, $shape:pat => $value:expr) => {
        $out.iter().filter_map(|output| if let $shape = output { Some($value) } else { None })
    };
}

mod adopt;
mod bundles;
mod causes;
mod cells;
mod drain;
mod fitness;
mod forecast;
mod growth;
mod healing;
mod holder;
mod home;
mod inspect;
mod intents;
mod ladder;
mod limits;
mod lists;
mod load;
mod local_data;
mod min_warm;
mod offers;
mod origin;
mod owner;
mod peers;
mod pool;
mod prices;
mod recall;
mod reclaim;
mod relief;
mod restarts;
mod revisions;
mod revivals;
mod room;
mod sequences;
mod shares;
mod sleep;
mod slow_starts;
mod spread;
mod stale_starts;
mod starts;
mod streams;
mod successors;
mod switches;
mod tenants;
mod trials;
mod turns;
mod vetoes;
mod visitors;
mod wakes;
mod work;
mod workers;

use super::*;
use crate::config::IdleServices;
use crate::container::Lifecycle;
use crate::ids::{ActionHash, ActionSpec, ActivationId, ContainerId, Fence, RequestId, Revision, RunId, StreamId};
use crate::input::RunEnd;
use crate::message::{Granted, Notice, Recall, Release, Reserve, Run};
use crate::output::{Advert, Attempt, Denial, Removal, ReserveAnswer, Room, RunAnswer, SendReserve, SendRun};
use crate::placement::{Constraints, WorkloadKind};
use crate::policy::VetoReason;
use crate::price::{Price, Quote};
use crate::time::{MS, Micros, SECOND};

/// One node with its clock.
struct Rig {
    node: Node,
    now: Time,
}

/// A Reserve of a peer.
struct Ask {
    number: u64,
    epoch: u64,
    owner_epoch: u64,
    open_from: u64,
    revision: u64,
    slots: u32,
    wait_us: Micros,
    start: bool,
    container: Option<u64>,
    run: Option<u128>,
}

/// Asks for one slot and waits for nothing.
const ASK: Ask = Ask {
    number: 1,
    epoch: 1,
    owner_epoch: 1,
    open_from: 0,
    revision: 1,
    slots: 1,
    wait_us: 0,
    start: false,
    container: None,
    run: None,
};

impl Rig {
    fn new() -> Self {
        Self::with(Config::default())
    }

    /// As with a `concurrent_grace` or an `idle_timeout` that the user has set.
    fn with_idle_services(idle_services: IdleServices) -> Self {
        Self::with(Config { idle_services, ..Config::default() })
    }

    fn with(config: Config) -> Self {
        config.validate().unwrap();
        Self { node: Node::new(NodeId::new("n1"), Epoch(1), Arc::new(config), 1), now: Time(100 * SECOND) }
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.node.handle(self.now, input, &mut out);
        out
    }

    /// Lets time pass, the node waking at each of its deadlines.
    fn pass(&mut self, by: Micros) -> Vec<Output> {
        let until = self.now + by;
        let mut out = Vec::new();
        while let Some(at) = self.node.next_deadline()
            && at <= until
        {
            self.now = self.now.max(at);
            out.extend(self.step(Input::Tick));
        }
        self.now = until;
        out.extend(self.step(Input::Tick));
        out
    }

    fn invoke(&mut self, id: u128, spec: &Arc<ActionSpec>) -> Vec<Output> {
        self.invoke_sized(id, spec, 100)
    }

    fn invoke_sized(&mut self, id: u128, spec: &Arc<ActionSpec>, body_bytes: u64) -> Vec<Output> {
        let (activation, spec) = (ActivationId(id), spec.clone());
        self.step(Input::InvokeRequested {
            activation,
            spec,
            body_bytes,
            attempt: 0,
            journaled: false,
            container: None,
        })
    }

    fn invoke_journaled(&mut self, id: u128, spec: &Arc<ActionSpec>, body_bytes: u64, attempt: u32) -> Vec<Output> {
        let (activation, spec) = (ActivationId(id), spec.clone());
        self.step(Input::InvokeRequested { activation, spec, body_bytes, attempt, journaled: true, container: None })
    }

    fn finish(&mut self, container: u64, run: RunId, end: RunEnd) -> Vec<Output> {
        self.step(Input::RunFinished { container, run, end })
    }

    fn created(&mut self, container: u64) {
        self.step(Input::ContainerCreated { container });
    }

    fn ready(&mut self, container: u64) -> Vec<Output> {
        self.step(Input::ContainerReady { container })
    }

    fn comes_up(&mut self, container: u64) -> Vec<Output> {
        self.created(container);
        self.ready(container)
    }

    /// A warm, idle container that has served one run; to be called before there are peers.
    fn warm(&mut self, spec: &Arc<ActionSpec>) -> u64 {
        let out = self.invoke(u128::MAX, spec);
        let container = started(&out).unwrap();
        self.created(container);
        self.pass(300 * MS);
        let out = self.ready(container);
        let (_, run) = ran(&out).unwrap();
        self.finish(container, run, RunEnd::Answered);
        container
    }

    /// Like `warm`, for an action whose code loads for 20 s.
    fn warm_slowly(&mut self, spec: &Arc<ActionSpec>) -> u64 {
        let container = started(&self.invoke(u128::MAX, spec)).unwrap();
        self.created(container);
        self.pass(SLOW_US);
        let (_, run) = ran(&self.ready(container)).unwrap();
        self.pass(200 * MS);
        self.finish(container, run, RunEnd::Answered);
        container
    }

    /// Gossip says that the action starts in 20 s, and runs for 200 ms.
    fn hear_price(&mut self, spec: &ActionSpec) {
        let price = Price { start_us: SLOW_US, run_us: 200 * MS, ..Price::default() };
        let quote = Quote { key: spec.action.price_key(), version: 1, revision: spec.action_hash().0 as u16, price };
        self.step(Input::PricesReceived { peer: NodeId::new("n2"), quotes: vec![quote] });
    }

    /// Lets an idle container be paused.
    fn pause_idle(&mut self, container: u64, charge_mb: u64) {
        self.pass(12 * SECOND);
        self.step(Input::PauseEnded { container, charge_mb: Some(charge_mb) });
        assert_eq!(self.state(container), Some(Lifecycle::Paused));
    }

    /// Two warm containers, both idle since now.
    fn warm_pair(&mut self, spec: &Arc<ActionSpec>) -> [u64; 2] {
        let elder = self.warm(spec);
        let (_, run) = ran(&self.invoke(1, spec)).unwrap();
        let mut out = self.invoke(2, spec);
        // Only when it has waited in vain.
        out.extend(self.pass(5 * SECOND));
        let other = started(&out).unwrap();
        self.created(other);
        let (_, other_run) = ran(&self.ready(other)).unwrap();
        self.finish(elder, run, RunEnd::Answered);
        self.finish(other, other_run, RunEnd::Answered);
        [elder, other]
    }

    fn peer(&mut self, name: &str) {
        self.step(Input::PeerUp { peer: NodeId::new(name), epoch: Epoch(1) });
    }

    /// Fills the first advert slot of a peer.
    fn advert(&mut self, name: &str, spec: &ActionSpec, advert: Advert) -> Vec<Output> {
        let (peer, hash) = (NodeId::new(name), spec.action_hash());
        self.step(Input::AdvertReceived { peer, epoch: Epoch(1), slot: 0, hash, advert })
    }

    fn published(&self, spec: &ActionSpec) -> Advert {
        self.node
            .adverts()
            .published()
            .find(|(hash, _)| *hash == spec.action_hash())
            .map(|(_, advert)| advert)
            .unwrap_or_default()
    }

    /// A node that can start nothing itself: what it runs, it runs at peers.
    fn without_memory() -> Self {
        Self::with(Config { memory_mb: 64, ..Config::default() })
    }

    /// What `n2` is answered at once, if it is.
    fn reserve(&mut self, spec: &Arc<ActionSpec>, ask: Ask) -> Option<ReserveAnswer> {
        answered(&self.reserve_out("n2", spec, ask))
    }

    fn reserve_out(&mut self, holder: &str, spec: &Arc<ActionSpec>, ask: Ask) -> Vec<Output> {
        self.step(Input::ReserveReceived {
            reserve: Reserve {
                request: RequestId { holder: NodeId::new(holder), epoch: Epoch(ask.epoch), number: ask.number },
                owner_epoch: Epoch(ask.owner_epoch),
                open_from: ask.open_from,
                action: spec.action.clone(),
                revision: revision(ask.revision),
                slots: ask.slots,
                wait_us: ask.wait_us,
                start: ask.start,
                demand: 1,
                waited_us: 0,
                container: ask.container,
                run: ask.run.map(attempt),
            },
            spec: Some(spec.clone()),
        })
    }

    /// A run of `n2` on a lease that was granted here.
    fn run(&mut self, spec: &ActionSpec, number: u64, container: u64, fence: Fence, keep: u32) -> RunAnswer {
        let input = self.run_input(spec, number, container, fence, keep);
        run_answered(&self.step(input)).unwrap()
    }

    fn run_input(&self, spec: &ActionSpec, number: u64, container: u64, fence: Fence, keep: u32) -> Input {
        Input::RunReceived(Run {
            request: request("n2", number),
            owner_epoch: Epoch(1),
            open_from: 0,
            container: own(container),
            fence,
            action: spec.action.clone(),
            revision: spec.revision.clone(),
            keep,
            attempt: attempt(u128::from(number)),
        })
    }

    /// A lease of `n2` on a container of the action.
    fn granted(&mut self, spec: &Arc<ActionSpec>, ask: Ask) -> Fence {
        match self.reserve(spec, ask) {
            Some(ReserveAnswer::Granted { granted: Granted { fence, .. }, .. }) => fence,
            other => panic!("{other:?}"),
        }
    }

    fn release(&mut self, container: u64, fence: Fence, keep: u32) -> Vec<Output> {
        let (holder, holder_epoch) = (NodeId::new("n2"), Epoch(1));
        self.step(Input::ReleaseReceived(Release { holder, holder_epoch, container: own(container), fence, keep }))
    }

    /// A lease of `slots` at `n2`, held here and without a run on it: made for `id`, whose run has ended.
    fn held(&mut self, id: u128, spec: &Arc<ActionSpec>, slots: u32) -> Fence {
        self.peer("n2");
        self.advert("n2", spec, FREE);
        let out = self.invoke(id, spec);
        let reserve = reserved(&out).unwrap();
        let fence = self.grant_held(&reserve, slots);
        self.run_ended(&reserve.request, 0);
        fence
    }

    fn grant_held(&mut self, reserve: &SendReserve, slots: u32) -> Fence {
        let fence = Fence { epoch: Epoch(1), counter: reserve.request.number };
        self.step(granted_by("n2", reserve, fence, slots));
        fence
    }

    fn run_ended(&mut self, request: &RequestId, renewed_us: Micros) -> Vec<Output> {
        let end = crate::input::RemoteEnd::Answered { renewed_us, transit_us: 0 };
        self.step(Input::RunAnswered { request: request.clone(), end })
    }

    fn state(&self, container: u64) -> Option<Lifecycle> {
        self.node.containers().find(|c| c.id.number == container).map(|c| c.container.state())
    }

    fn free(&self, container: u64) -> u32 {
        self.node.containers().find(|c| c.id.number == container).map_or(0, |c| c.container.free())
    }
}

/// The situations that most tests begin with. Each returns the node, the action and what it has made.
impl Rig {
    /// A container starts for activation 1.
    fn with_start(mut self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, u64) {
        let container = started(&self.invoke(1, &spec)).unwrap();
        (self, spec, container)
    }

    fn with_warm(mut self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, u64) {
        let container = self.warm(&spec);
        (self, spec, container)
    }

    /// Activation 1 runs in a warm container.
    fn with_run(mut self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, u64, RunId) {
        let container = self.warm(&spec);
        let (_, run) = ran(&self.invoke(1, &spec)).unwrap();
        (self, spec, container, run)
    }

    /// `n2` has a lease on a warm container.
    fn with_grant(mut self, spec: Arc<ActionSpec>, ask: Ask) -> (Self, Arc<ActionSpec>, u64, Fence) {
        let (container, fence) = (self.warm(&spec), self.granted(&spec, ask));
        (self, spec, container, fence)
    }

    /// The peer `n2` advertises the action.
    fn beside(mut self, spec: Arc<ActionSpec>, advert: Advert) -> (Self, Arc<ActionSpec>) {
        self.peer("n2");
        self.advert("n2", &spec, advert);
        (self, spec)
    }

    /// A Reserve carries activation 1 to `n2`.
    fn with_reserve_sent(self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, SendReserve) {
        let (mut rig, spec) = self.beside(spec, FREE);
        let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
        (rig, spec, reserve)
    }

    /// This node holds an idle slot at `n2`, where activation 1 has run.
    fn with_lease(mut self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, Fence) {
        let fence = self.held(1, &spec, 1);
        (self, spec, fence)
    }

    /// Activation 2 was sent on such a lease.
    fn with_run_sent(mut self, spec: Arc<ActionSpec>) -> (Self, Arc<ActionSpec>, SendRun) {
        self.held(1, &spec, 1);
        let run = sent_run(&self.invoke(2, &spec)).unwrap();
        (self, spec, run)
    }
}

const SLOW_US: Micros = 20 * SECOND;
const FREE: Advert = Advert { warm: 1, paused: 0, starting: 0, free_bucket: 3, ..Advert::EMPTY };

fn spec(concurrency: u32) -> Arc<ActionSpec> {
    named("ns", "a", concurrency)
}

fn service(slots: u32) -> Arc<ActionSpec> {
    let constraints = Constraints { workload: WorkloadKind::OnDemand, ..Constraints::default() };
    Arc::new(ActionSpec { constraints, ..(*spec(slots)).clone() })
}

fn named(namespace: &str, name: &str, concurrency: u32) -> Arc<ActionSpec> {
    Arc::new(ActionSpec {
        action: ActionId::new(namespace, name),
        revision: revision(1),
        concurrency,
        memory_mb: 256,
        timeout_us: 60 * SECOND,
        idempotent: false,
        start_timeout_us: 120_000_000,
        constraints: Default::default(),
    })
}

fn newer(spec: &ActionSpec) -> Arc<ActionSpec> {
    Arc::new(ActionSpec { revision: revision(spec.revision.counter + 1), ..spec.clone() })
}

fn revision(counter: u64) -> Revision {
    Revision { counter, node: NodeId::new("n9") }
}

fn request(holder: &str, number: u64) -> RequestId {
    RequestId { holder: NodeId::new(holder), epoch: Epoch(1), number }
}

fn attempt(activation: u128) -> Attempt {
    Attempt { activation: ActivationId(activation), attempt: 0 }
}

/// A container of the node under test.
fn own(number: u64) -> ContainerId {
    ContainerId { owner: NodeId::new("n1"), epoch: Epoch(1), number }
}

fn granted_by(owner: &str, reserve: &SendReserve, fence: Fence, slots: u32) -> Input {
    let container = ContainerId { owner: NodeId::new(owner), epoch: Epoch(1), number: 5 };
    Input::ReserveGranted {
        request: reserve.request.clone(),
        granted: Granted { container, fence, slots, ttl_us: 5 * SECOND, reused: false },
    }
}

fn denied(request: &RequestId, denial: Denial) -> Input {
    Input::ReserveDenied { request: request.clone(), denial }
}

fn facts(peer: &str, room: Room) -> Input {
    Input::PeerFacts { peer: NodeId::new(peer), epoch: Epoch(1), draining: false, room }
}

/// The end of a pause that saves no memory.
fn paused(container: u64) -> Input {
    Input::PauseEnded { container, charge_mb: Some(256) }
}

fn granted_with_run(answer: Option<ReserveAnswer>) -> (Fence, RunId) {
    let Some(ReserveAnswer::Granted { granted, run: Some(run), .. }) = answer else { panic!("{answer:?}") };
    (granted.fence, run)
}

fn removal_of(out: &[Output], number: u64) -> Option<Removal> {
    let mut removals = pick!(out, Output::RemoveContainer { container, removal } => (*container, *removal));
    removals.find(|(container, _)| *container == number).map(|(_, removal)| removal)
}

fn removes(out: &[Output], number: u64) -> bool {
    removal_of(out, number).is_some()
}

fn resumes(out: &[Output], number: u64) -> bool {
    pick!(out, Output::ResumeContainer { container, .. } => *container).any(|container| container == number)
}

fn recalled(out: &[Output]) -> Vec<Fence> {
    pick!(out, Output::SendRecall { recall, .. } => recall.fence).collect()
}

/// The containers that are left at the end of a drain.
fn drained(out: &[Output]) -> Option<Vec<u64>> {
    pick!(out, Output::Drained(end) => end.containers.clone()).next()
}

fn started(out: &[Output]) -> Option<u64> {
    pick!(out, Output::StartContainer { container, .. } => *container).next()
}

fn starts(out: &[Output]) -> usize {
    out.iter().filter(|o| matches!(o, Output::StartContainer { .. })).count()
}

/// The activation and the run that begin in an own container.
fn ran(out: &[Output]) -> Option<(ActivationId, RunId)> {
    pick!(out, Output::RunLocal { activation, run, .. } => (*activation, *run)).next()
}

fn reserved(out: &[Output]) -> Option<SendReserve> {
    pick!(out, Output::SendReserve(send) => send.clone()).next()
}

fn sent_run(out: &[Output]) -> Option<SendRun> {
    pick!(out, Output::SendRun(send) => send.clone()).next()
}

fn answered(out: &[Output]) -> Option<ReserveAnswer> {
    pick!(out, Output::AnswerReserve { answer, .. } => answer.clone()).next()
}

fn run_answered(out: &[Output]) -> Option<RunAnswer> {
    pick!(out, Output::AnswerRun { answer, .. } => answer.clone()).next()
}

fn refused(out: &[Output]) -> Vec<(u128, crate::output::Refusal)> {
    pick!(out, Output::Refuse { activation, refusal, .. } => (activation.0, *refusal)).collect()
}

fn noted(out: &[Output], found: impl Fn(&Event) -> bool) -> bool {
    out.iter().any(|o| matches!(o, Output::Event(event) if found(event)))
}

/// The runs' own names for what a denial says.
fn denial(answer: Option<ReserveAnswer>) -> Option<Denial> {
    match answer {
        Some(ReserveAnswer::Denied(denial)) => Some(denial),
        _ => None,
    }
}

/// A model checker holds nodes as values.
#[test]
fn a_node_is_a_value_that_can_be_copied_compared_and_hashed() {
    fn value<T: Clone + Eq + Hash + Send + Sync>() {}
    value::<Node>();
    let mut rig = Rig::new();
    let before = rig.node.clone();
    rig.invoke(1, &spec(1));
    assert_ne!(rig.node, before);
}

#[test]
#[should_panic(expected = "memory is 1 MB, counted 256 MB")]
fn each_step_of_a_debug_build_ends_with_the_nodes_own_check() {
    let (mut rig, _, container) = Rig::new().with_start(spec(1));
    rig.node.pool.get_mut(container).unwrap().charge_mb = 1;
    rig.step(Input::Tick);
}

#[test]
fn the_check_names_the_invariant_that_is_broken() {
    let mut rig = Rig::with(Config { memory_mb: 256, ..Config::default() });
    let container = rig.warm(&spec(1));
    rig.node.pool.get_mut(container).unwrap().memory_mb = 300;
    rig.node.pool.charge(container, 300, rig.now);
    assert!(rig.node.check().unwrap_err().starts_with("M1_memory_within_limit"));
}

#[test]
fn a_clock_that_goes_back_does_not_take_the_node_with_it() {
    let mut rig = Rig::new();
    rig.step(Input::Tick);
    let now = rig.node.now;
    rig.now = Time(1);
    rig.step(Input::Tick);
    assert_eq!(rig.node.now, now);
}
