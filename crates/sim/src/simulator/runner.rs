//! Executes a plan: starts the mesh, injects calls and faults, and runs the mode's final checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use embermesh_chaos::fault::{Fault, word};
use embermesh_chaos::stream::Script;
use embermesh_core::container::Lifecycle;
use embermesh_core::{Node as Core, Time};
use embermesh_node::Node;
use embermesh_node::actions::ActionError;
use embermesh_node::actions::registry::{ActionChange, Change, Metadata};
use embermesh_node::invoke::invocation::{Call, Wait};
use embermesh_store::ActivationRecord;
use embermesh_store::volumes::Marker;
use embermesh_types::action::KeyValue;
use serde_json::json;

use super::adverts::Adverts;
use super::engine::{BROKEN, Parameters};
use super::features::code_for;
use super::host::name_of;
use super::nemesis::Nemesis;
use super::plan::{ActionSetting, Mode, NodeSetting, Op, Plan, Setting, Waiting};
use super::single::InstanceLimit;
use super::ticks::Ticks;
use super::world::{Missed, World};
use super::{Outcome, libc_overrides, service, stack, streams};

pub const NAMESPACE: &str = "guest";
/// The time allowed for all nodes to join and receive all actions.
pub(super) const READY: Duration = Duration::from_secs(20);
/// How often the nodes' state is checked.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Longer than any call may wait for its end.
const PATIENCE: Duration = Duration::from_secs(120);
/// The longest retry delay, that of an exchange of actions. Removals are retried sooner.
const NEXT_TRY: Duration = Duration::from_secs(30);
/// How often to check whether the mesh has settled.
const SETTLED_EVERY: Duration = Duration::from_millis(100);
/// One of so many calls outgrows its container's allowance.
const GROWING_CALLS: usize = 4;

struct Runner {
    world: World,
    plan: Plan,
    nemesis: Nemesis,
    ticks: Option<Ticks>,
    single: Option<InstanceLimit>,
    stack: Option<stack::Judge>,
    /// The first number that no event or call has.
    next: usize,
    calls: u64,
}

/// Runs a plan on a thread of its own.
pub fn run_plan(plan: &Plan, keeps_trace: bool) -> Outcome {
    let began = Instant::now();
    let (seed, plan) = (plan.seed, plan.clone());
    let mut outcome =
        libc_overrides::on_a_thread_of_the_seed(seed, move || match World::start(seed, &plan.setting, keeps_trace) {
            Ok(world) => Runner::new(world, plan).run(),
            Err(error) => Outcome { violation: Some(format!("no simulation: {error}")), ..Outcome::default() },
        });
    outcome.real_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    outcome
}

impl Runner {
    fn new(world: World, plan: Plan) -> Self {
        Self {
            nemesis: Nemesis::new(&world, Vec::new()),
            next: plan.events.last().map_or(0, |(number, _)| number + 1),
            world,
            plan,
            ticks: None,
            single: None,
            stack: None,
            calls: 0,
        }
    }

    fn run(mut self) -> Outcome {
        let violation = self.execute().err();
        let observer = self.world.observer().clone();
        if let Some(violation) = &violation {
            observer.trace_violation(violation);
        }
        Outcome {
            violation,
            simulated_ms: u64::try_from(self.world.elapsed().as_millis()).unwrap_or(u64::MAX),
            real_ms: 0,
            calls: self.calls,
            records: observer.records(),
            counts: observer.counts(),
            trace_hash: observer.trace_hash(),
            trace: observer.take_trace(),
        }
    }

    fn execute(&mut self) -> Result<(), Missed> {
        self.trace_settings();
        prepare(&mut self.world, self.plan.features.entries(&self.plan.setting.actions))?;
        if let Some(schedule) = &self.plan.features.schedule {
            self.ticks = Some(Ticks::create(&mut self.world, schedule)?);
        }
        let of_stack = self.plan.features.stack.as_ref().map_or(NAMESPACE, |_| stack::NAMESPACE);
        let namespaces = BTreeSet::from([NAMESPACE, self.namespace_of_service(), of_stack].map(str::to_owned));
        self.nemesis = Nemesis::new(&self.world, Vec::from_iter(namespaces));
        let ready = self.world.elapsed();
        let permit_ttl = self.plan.setting.protocol.permit_ttl;
        self.single =
            self.plan.features.service.as_ref().and_then(|service| InstanceLimit::of(service, permit_ttl, ready));
        self.stack = self.plan.features.stack.as_ref().map(|it| stack::Judge::of(it, permit_ttl, ready));
        self.world.observer().trace("the mesh is ready");
        let mut events = std::mem::take(&mut self.plan.events).into_iter().peekable();
        let mut next_check = ready;
        while self.world.elapsed() < ready + self.plan.length {
            self.nemesis.advance(&mut self.world);
            let now_ms = (self.world.elapsed() - ready).as_millis() as u64;
            while let Some((number, event)) = events.next_if(|(_, event)| event.at_ms <= now_ms) {
                self.event(number, event.what);
            }
            self.step(self.nemesis.splits_mesh())?;
            if self.world.elapsed() >= next_check {
                next_check += CHECK_EVERY;
                self.check()?;
            }
        }
        match self.plan.mode {
            Mode::Safety => Ok(()),
            Mode::Liveness => self.settle(),
        }
    }

    fn step(&mut self, is_split: bool) -> Result<(), Missed> {
        self.world.step()?;
        self.stack.as_mut().map_or(Ok(()), |stack| stack.check(&self.world, is_split))?;
        self.single.as_mut().map_or(Ok(()), |single| single.check(&self.world, is_split))
    }

    /// Reports the plan's settings, which no event shows, to the observer.
    fn trace_settings(&self) {
        let observer = self.world.observer();
        self.plan.to_string().split("; ").for_each(|line| observer.trace(line));
        for NodeSetting { drift_ppm, wall_off_s, .. } in &self.plan.setting.nodes {
            for (name, off) in [("clock", drift_ppm), ("wall clock", wall_off_s)] {
                let how = ["behind", "right", "ahead"][(off.signum() + 1) as usize];
                observer.note(&format!("{name}: {how}"));
            }
        }
        if self.plan.setting.frozen.is_some() {
            observer.note("one direction stays cut");
        }
    }

    fn event(&mut self, number: usize, op: Op) {
        match op {
            Op::Call { node, action, wait, work_ms, fate } => {
                let name = self.plan.setting.actions[action].name.clone();
                let grows = number.is_multiple_of(GROWING_CALLS);
                self.call(
                    node,
                    action,
                    wait,
                    Parameters { call: number as u64 + 1, action: name, work_ms, fate, grows },
                );
            }
            Op::Stream { node, ms, reader } => self.stream(node, Script { n: number as u64 + 1, ms, reader }),
            Op::Deploy { node, action, is_broken } => self.deploy(node, action, is_broken),
            Op::MoveVolume { to } => self.move_volume(to),
            Op::Talk(talk) if self.nemesis.is_away(&self.world, talk.node) => {}
            Op::Talk(talk) => self.stack.iter().for_each(|stack| stack.begin(&self.world, talk)),
            Op::Fault(fault) => {
                let Fault { kind, how, way, .. } = *fault;
                self.world.observer().trace(&format!("FAULT {number}: {fault}"));
                self.world
                    .observer()
                    .note(format!("fault: {} {}", kind.name(), how.map_or(word(way), word)).trim_end());
                self.nemesis.begin(&mut self.world, *fault);
                self.check_promises();
            }
        }
    }

    fn call(&mut self, node: usize, action: usize, wait: Waiting, parameters: Parameters) {
        if self.nemesis.is_away(&self.world, node) {
            self.world.observer().note("call to a node that is away");
            return;
        }
        let number = parameters.call;
        let ActionSetting { name, idempotent, .. } = self.plan.setting.actions[action].clone();
        self.calls += 1;
        let observer = self.world.observer().clone();
        observer.calls(number, node, idempotent);
        observer.trace(&format!(
            "call {number} of {name} at {}: {} ms, {:?}, {wait:?}",
            name_of(node),
            parameters.work_ms,
            parameters.fate
        ));
        let call = Call {
            namespace: NAMESPACE.to_owned(),
            name,
            params: Bytes::from(json!(parameters).to_string()),
            transaction_id: format!("call-{number}"),
            trace: None,
            subject: NAMESPACE.to_owned(),
        };
        let waits = match wait {
            Waiting::ToTheEnd | Waiting::HangsUp(_) => Wait::For(PATIENCE),
            Waiting::Until(ms) => Wait::For(Duration::from_millis(ms)),
            Waiting::NotAtAll => Wait::No,
        };
        self.world.begin(node, move |own| async move {
            let invoked = own.invoke(call, waits);
            let result = match wait {
                Waiting::HangsUp(ms) => match tokio::time::timeout(Duration::from_millis(ms), invoked).await {
                    Ok(result) => result,
                    Err(_) => {
                        observer.trace(&format!("call {number}: its caller hangs up"));
                        observer.give_up(|call, _| call == number);
                        return;
                    }
                },
                _ => invoked.await,
            };
            observer.ended(number, node, waits != Wait::No, &result);
        });
    }

    fn stream(&mut self, node: usize, script: Script) {
        if self.nemesis.is_away(&self.world, node) {
            return;
        }
        self.calls += 1;
        let (observer, namespace) = (self.world.observer().clone(), self.namespace_of_service());
        observer.calls(script.n, node, false);
        observer.trace(&format!(
            "call {} is a stream at {}: {} ms, {:?}",
            script.n,
            name_of(node),
            script.ms,
            script.reader
        ));
        self.world.begin(node, async move |own| {
            observer.stream_ended(script, streams::call(&own, namespace, service::NAME, script).await);
        });
    }

    fn deploy(&self, node: usize, action: Option<usize>, is_broken: bool) {
        if self.nemesis.is_away(&self.world, node) {
            return;
        }
        let (namespace, name) = match action {
            Some(action) => (NAMESPACE, self.plan.setting.actions[action].name.clone()),
            None => (self.namespace_of_service(), service::NAME.to_owned()),
        };
        let way = if action.is_none() && self.single.is_some() { "switch" } else { "trial" };
        let parameters = is_broken.then(|| vec![KeyValue { init: true, ..KeyValue::new(BROKEN, json!("1")) }]);
        let change =
            ActionChange { metadata: Metadata { parameters, ..Metadata::default() }, ..ActionChange::default() };
        let observer = self.world.observer().clone();
        observer.trace(&format!("{} deploys {name} with a {way}", name_of(node)));
        self.world.begin(node, async move |own| {
            let deployed = own.deploy(namespace, &name, change).await;
            observer.trace(&format!("the {way} of {name} from {} ends: {deployed:?}", own.id()));
            match deployed {
                Ok(()) if is_broken => observer.fail(format!("a broken revision is published: that of {name}")),
                Ok(()) => observer.note(&format!("{way}: published")),
                Err(ActionError::TrialFailed { .. }) => observer.note(&format!("{way}: failed")),
                Err(_) => observer.note(&format!("{way}: refused")),
            }
        });
    }

    fn move_volume(&self, to: usize) {
        if self.nemesis.is_away(&self.world, to) {
            return;
        }
        let observer = self.world.observer().clone();
        let namespace = self.namespace_of_service();
        observer.trace(&format!("{} asks for the volume", name_of(to)));
        self.world.begin(to, async move |own| {
            let has_moved = streams::fetch_volume(&own, namespace, service::NAME).await.is_some();
            observer.note(if has_moved { "volume moved" } else { "volume not moved" });
        });
    }

    fn namespace_of_service(&self) -> &'static str {
        self.plan.features.service.as_ref().map_or(NAMESPACE, |service| service.namespace)
    }

    fn check(&mut self) -> Result<(), Missed> {
        let cores = self.world.cores();
        self.world.observer().check(&cores);
        self.check_guard(&cores);
        self.check_promises();
        self.world.observer().violation().map_or(Ok(()), Err)?;
        self.ticks.as_mut().map_or(Ok(()), |ticks| ticks.check(&self.world))
    }

    /// Checks that an action with `needs-majority` stays within its limit, also in a partition.
    fn check_guard(&mut self, cores: &[(Core, Time)]) {
        let Some(guard) = self.plan.features.guard.as_ref().filter(|guard| guard.needs_majority) else { return };
        let all = cores.iter().flat_map(|(core, _)| core.containers()).map(|view| view.container);
        let warm = all.filter(|c| c.action.name() == guard.action && c.state() == Lifecycle::Warm).count();
        // A node with a new disk has forgotten the members.
        if warm > guard.instances && !self.world.has_lost_disk() {
            self.world
                .observer()
                .fail(format!("P2_majority_keeps_instances: {warm} containers of {} accept runs", guard.action));
        }
    }

    /// Checks that every accepted asynchronous activation is on some node's disk, either as pending or as a record, and
    /// that its records agree. This must hold at any moment.
    fn check_promises(&self) {
        let observer = self.world.observer();
        for (id, call, at) in observer.promised() {
            let records = self.world.records_of(&id.to_string());
            let outcome = |record: &ActivationRecord| (record.end_ms, record.response.status);
            // An abandoned activation may have another record behind a cut.
            let may_differ = self.world.elapsed() >= self.plan.setting.journal.abandon_after;
            if !may_differ && records.iter().any(|record| outcome(record) != outcome(&records[0])) {
                observer.fail(format!("A5_accepted_has_one_outcome: call {call} ({id}) has records that differ"));
            }
            if !(0..self.world.nodes()).any(|node| self.world.host(node).store().answers_for(id)) {
                let lost = format!(
                    "A5_accepted_has_one_outcome: call {call} ({id}) was promised by {} and is neither owed nor ended",
                    name_of(at)
                );
                observer.fail(lost);
            }
        }
    }

    /// Heals all faults except the permanent one and calls each node once more. All work must then finish.
    fn settle(&mut self) -> Result<(), Missed> {
        self.world.observer().trace("all heals");
        self.nemesis.end_until(&mut self.world, Duration::MAX);
        if let Some((from, to)) = self.plan.setting.frozen {
            self.world.cut(from, to, true);
            self.world.observer().trace(&format!("what {} sends to {} stays lost", name_of(from), name_of(to)));
        }
        if let Some(ticks) = &mut self.ticks {
            ticks.heal(self.plan.setting.frozen.is_some() || self.world.has_lost_disk());
        }
        let (began, patience) = (self.world.elapsed(), settles_within(&self.plan.setting));
        let mut next_check = began;
        let mut uncalled: Vec<usize> = (0..self.world.nodes()).collect();
        let mut adverts = Adverts::default();
        loop {
            self.step(self.plan.setting.frozen.is_some())?;
            if self.world.elapsed() < next_check {
                continue;
            }
            next_check += SETTLED_EVERY;
            uncalled.retain(|node| !self.call_again(*node));
            self.check()?;
            if uncalled.is_empty() {
                adverts.look(&self.world.cores());
            }
            let took = self.world.elapsed() - began;
            let Err(unsettled) = self.settled() else {
                let within = [5, 10, 20, 40].into_iter().find(|s| took.as_secs() < *s);
                let within = within.unwrap_or(patience.as_secs());
                self.world.observer().note(&format!("settled within {within:>2} s"));
                return adverts.arrived();
            };
            if took > patience {
                return Err(format!(
                    "not settled {patience:?} after the last fault: {unsettled}\n{}",
                    self.world.describe()
                ));
            }
        }
    }

    /// Makes an ordinary call as soon as the node is up. The call may be refused, but must get a response.
    fn call_again(&mut self, node: usize) -> bool {
        if self.nemesis.is_away(&self.world, node) {
            return false;
        }
        if let Some(action) = node.checked_rem(self.plan.setting.actions.len()) {
            let name = self.plan.setting.actions[action].name.clone();
            let parameters =
                Parameters { call: self.next as u64 + 1, action: name, work_ms: 10, ..Parameters::default() };
            self.next += 1;
            self.call(node, action, Waiting::ToTheEnd, parameters);
        }
        true
    }

    /// Fails with the first liveness condition that does not hold yet.
    fn settled(&mut self) -> Result<(), String> {
        let all: Vec<usize> = (0..self.world.nodes()).collect();
        if self.world.running() != all {
            return Err(format!("only {:?} run", self.world.running()));
        }
        if !self.world.agree_on_live(&all) {
            return Err("G3_views_converge: not all see all".to_owned());
        }
        let names = |node: usize| self.world.node(node).map(|node| node.actions(NAMESPACE, 0, usize::MAX));
        if all.windows(2).any(|pair| names(pair[0]) != names(pair[1])) {
            return Err("G3_views_converge: not all know the same actions".to_owned());
        }
        self.ticks.as_ref().map_or(Ok(()), Ticks::settled)?;
        let has_cut = self.plan.setting.frozen.is_some();
        self.stack.as_mut().map_or(Ok(()), |stack| stack.settled(&self.world, has_cut))?;
        if let Some(call) = self.world.observer().unanswered() {
            return Err(format!("A4_every_request_answered: call {call} has no answer"));
        }
        if let Some(owes) = all.iter().find(|node| self.world.host(**node).store().owed() > 0) {
            return Err(format!("A5_accepted_has_one_outcome: {} still owes", name_of(*owes)));
        }
        self.world.observer().at_rest(&self.world.cores()).map_err(|v| format!("{}: {}", v.invariant, v.what))?;
        for node in all {
            if let Some(container) = self.world.engine(node).containers().first() {
                return Err(format!("O1_no_orphan: {} still has {container}", name_of(node)));
            }
            // With all containers gone nobody advertises any.
            let believed = self.world.node(node).map_or(0, |node| node.look(|core, _| core.peers().advert_count()));
            if believed > 0 {
                return Err(format!("G3_views_converge: {} still goes by {believed} adverts", name_of(node)));
            }
        }
        Ok(())
    }
}

/// Waits for the mesh to form, and until all nodes have these entries, each with its namespace and name.
pub(super) fn prepare(world: &mut World, entries: Vec<(String, String, Change)>) -> Result<(), Missed> {
    let all: Vec<usize> = (0..world.nodes()).collect();
    world.until("all nodes run", READY, |world| world.running() == all)?;
    world.until("all see all", READY, |world| world.agree_on_live(&all))?;
    let mut counts = BTreeMap::<_, usize>::new();
    for (n, (namespace, name, mut change)) in entries.into_iter().enumerate() {
        *counts.entry(namespace.clone()).or_default() += usize::from(matches!(change, Change::Action(_)));
        let made = world.begin(n % all.len(), async move |node| {
            if let Change::Action(action) = &mut change
                && let Some(volume) = action.service.as_mut().and_then(|service| service.volume.as_mut())
            {
                let marker =
                    Marker { namespace: namespace.clone(), service: name.clone(), paths: volume.paths.clone() };
                volume.place = Some(node.create_volume(marker).await.map_err(|error| error.to_string())?);
            }
            let code = code_for(&change);
            node.put(&namespace, &name, change, code, false)
                .await
                .map_err(|error| format!("`{name}` can't be made: {error}"))
        });
        world.end("an action is made", READY, made)??;
    }
    let has_all = |node: Node| counts.iter().all(|(namespace, count)| node.action_count(namespace) >= *count);
    world
        .until("all nodes know all actions", READY, |world| all.iter().all(|n| world.node(*n).is_some_and(has_all)))
        .map(drop)
}

/// The time allowed to settle after the last fault. In sequence: votes time out, failed operations are retried, a full
/// queue drains, the last lease expires, and its container is removed after all possible pauses and vetoes.
fn settles_within(setting: &Setting) -> Duration {
    let protocol = &setting.protocol;
    let longest_ms = setting.actions.iter().map(|action| action.timeout_ms).max().unwrap_or(0);
    let queue = Duration::from_millis(longest_ms) * protocol.queue_per_action;
    let waits = protocol.max_memory_wait + protocol.drain_deadline;
    let leases = protocol.max_lease_age + protocol.ttl + protocol.grace;
    let idle = protocol.concurrent_grace.unwrap_or_default()
        + protocol.idle_timeout.unwrap_or_default()
        + (protocol.window + protocol.max_hold) * 2;
    let votes = setting.journal.abandon_after * (setting.journal.copies.unwrap_or(2) - 1);
    votes + NEXT_TRY + waits + queue + leases + idle
}
