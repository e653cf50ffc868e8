//! A plan's TCP service and its worker. They have a random stream and a namespace of their own.
//!
//! A *talk* is a connection with two questions and a silence between them, in which either end may be paused. Its client is
//! one of its node's containers, or none as with `forward`. Neither end reads or works while it is paused.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use embermesh_chaos::scenario::Span;
use embermesh_core::quota::Limit;
use embermesh_node::Node;
use embermesh_node::actions::registry::{ActionChange, Change, LimitsChange};
use embermesh_types::service::Service;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::sleep;

use super::engine::SimulatedEngine;
use super::features::Features;
use super::observer::Observer;
use super::plan::{Event, Op, Options, Setting};
use super::single::InstanceLimit;
use super::streams::as_service;
use super::world::{Missed, World};
use crate::rng::Rng;

pub(super) const NAMESPACE: &str = "stack";
const DATABASE: &str = "db";
const WORKER: &str = "jobs";
/// One of so many seeds with features has a stack.
const SEEDS_PER_STACK: u64 = 5;
const MEAN_GAP_MS: u64 = 1_500;
const STEP: Duration = Duration::from_millis(10);

#[derive(Debug, Clone)]
pub(super) struct Stack {
    connections: u32,
    workers: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Talk {
    pub(super) node: usize,
    /// Which of the node's containers is the client.
    client: Option<usize>,
    /// What each answer takes.
    work_ms: u32,
    silence_ms: u64,
}

/// Judges a stack while it runs.
pub(super) struct Judge {
    workers: usize,
    limits: [InstanceLimit; 2],
    open_talks: Arc<AtomicUsize>,
    has_seen_workers: bool,
}

/// A talk counts as open until its task is dropped, also by a crash.
struct OpenTalk(Arc<AtomicUsize>);

/// One end of a connection, in a container or outside.
struct Program {
    engine: SimulatedEngine,
    container: Option<String>,
}

impl Stack {
    pub(super) fn draw(options: &Options, setting: &Setting) -> Option<(Self, Vec<Event>)> {
        if Features::are_left_out(options) || options.seed % SEEDS_PER_STACK != SEEDS_PER_STACK - 1 {
            return None;
        }
        let mut random = Rng::new(options.seed, "stack");
        let stack = Self { connections: [2, 16][random.index(2)], workers: 1 + random.index(2) };
        let length_ms = Span(options.length).as_ms();
        let grace_ms = Span(setting.protocol.concurrent_grace.unwrap_or_default()).as_ms();
        let talk = |_| Event {
            at_ms: random.below(length_ms),
            what: Op::Talk(Talk {
                node: random.index(setting.nodes.len()),
                client: random.chance(70).then(|| random.index(8)),
                work_ms: [1, 100, 2 * grace_ms as u32][random.index(3)],
                silence_ms: random.below(4 * grace_ms),
            }),
        };
        Some((stack, (0..length_ms / MEAN_GAP_MS).map(talk).collect()))
    }

    pub(super) fn entries(&self) -> [(String, String, Change); 2] {
        let entry = |name: &str, service, concurrency, instances: usize| {
            let change = ActionChange {
                service: Some(service),
                limits: LimitsChange { memory: Some(128), concurrency, ..LimitsChange::default() },
                further_limits: [(Limit::Instances.name().to_owned(), json!(instances))].into_iter().collect(),
                ..ActionChange::default()
            };
            (NAMESPACE.to_owned(), name.to_owned(), as_service(change, false).into())
        };
        [
            entry(DATABASE, Service { tcp: true, port: Some(5432), ..Service::default() }, Some(self.connections), 1),
            entry(WORKER, Service { worker: true, ..Service::default() }, None, self.workers),
        ]
    }
}

impl fmt::Display for Stack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NAMESPACE}/{DATABASE} takes {} connections, beside {} of {WORKER}", self.connections, self.workers)
    }
}

impl Judge {
    pub(super) fn of(&Stack { workers, .. }: &Stack, permit_ttl: Duration, now: Duration) -> Self {
        let limits =
            [(DATABASE, 1), (WORKER, workers)].map(|(name, most)| InstanceLimit::new(name, most, permit_ttl, now));
        Self { workers, limits, open_talks: Arc::default(), has_seen_workers: false }
    }

    pub(super) fn check(&mut self, world: &World, is_split: bool) -> Result<(), Missed> {
        self.limits.iter_mut().try_for_each(|limit| limit.check(world, is_split))
    }

    pub(super) fn begin(&self, world: &World, talk: Talk) {
        let (engine, observer) = (world.engine(talk.node).clone(), world.observer().clone());
        let containers = engine.running_containers();
        let container = talk.client.and_then(|nth| containers.get(nth.checked_rem(containers.len())?).cloned());
        observer.trace(&format!("{talk:?} begins, from {container:?}"));
        self.open_talks.fetch_add(1, Ordering::Relaxed);
        let open = OpenTalk(self.open_talks.clone());
        world.begin(talk.node, async move |node| {
            let _open = open;
            let is_whole = converse(&node, Program { engine, container }, talk, &observer).await;
            observer.note(if is_whole.is_some() { "talk: whole" } else { "talk: broken" });
        });
    }

    /// After the last fault. The worker is deleted once all of its instances run, so that the mesh can come to rest.
    pub(super) fn settled(&mut self, world: &World, has_cut: bool) -> Result<(), Missed> {
        if let open @ 1.. = self.open_talks.load(Ordering::Relaxed) {
            return Err(format!("C1_conversation_goes_on: {open} talks have neither ended nor broken"));
        }
        let running = |node| world.engine(node).instances(WORKER).into_iter().filter(|it| it.is_running).count();
        let running: usize = (0..world.nodes()).map(running).sum();
        let knowing = Vec::from_iter((0..world.nodes()).filter(|node| {
            world.node(*node).is_some_and(|it| it.actions(NAMESPACE, 0, usize::MAX).iter().any(|it| it.name == WORKER))
        }));
        if !self.has_seen_workers && !knowing.is_empty() {
            if running < self.workers || (running > self.workers && !has_cut) {
                return Err(format!("W1_workers_return: {running} of {} run", self.workers));
            }
            world.observer().note("all workers run");
            self.has_seen_workers = true;
        }
        for node in knowing {
            world.begin(node, async |node| node.delete_action(NAMESPACE, WORKER).await.is_ok());
        }
        Ok(())
    }
}

impl Drop for OpenTalk {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// `None` if the connection was refused or has broken, or the client's container has ended.
async fn converse(node: &Node, client: Program, talk: Talk, observer: &Observer) -> Option<()> {
    let service = node.find_action(NAMESPACE, DATABASE).await?;
    let (mut near, far) = duplex(64);
    let connection = node.connect(service, client.container.as_ref().and_then(|id| id.parse().ok()), Box::new(far));
    let questions = async move {
        for silence_ms in [talk.silence_ms, 0] {
            client.work(0).await?;
            near.write_u32(talk.work_ms).await.ok()?;
            let answer = near.read_u32().await.ok()?;
            if answer != !talk.work_ms {
                observer.fail(format!("C2_bytes_arrive_unchanged: {answer} answers {}", talk.work_ms));
            }
            if client.work(0).await? {
                observer.note("talk: an answer woke its client");
            }
            sleep(Duration::from_millis(silence_ms)).await;
            // A client that sleeps by itself is not woken.
            client.engine.is_paused(client.container.as_deref()).filter(|is_paused| !is_paused)?;
        }
        near.shutdown().await.ok()
    };
    // The one that ends first drops its end, which ends the other.
    let (asked, _) = tokio::join!(questions, connection);
    asked
}

/// The server's end of a connection to that container.
pub(super) async fn answer(
    engine: SimulatedEngine,
    id: String,
    mut connection: DuplexStream,
    observer: Arc<Observer>,
) -> Option<()> {
    let server = Program { engine: engine.clone(), container: Some(id.clone()) };
    let answers = async {
        loop {
            let question = connection.read_u32().await;
            if server.work(0).await? {
                observer.note("talk: a question woke its server");
            }
            let work_ms = question.ok()?;
            server.work(work_ms).await?;
            connection.write_u32(!work_ms).await.ok()?;
        }
    };
    let end = async {
        while engine.is_paused(Some(&id)).is_some() {
            sleep(STEP).await;
        }
    };
    tokio::select! {
        biased;
        ended = answers => ended,
        () = end => None,
    }
}

impl Program {
    /// Runs for so long. Returns whether it had to be resumed, and `None` if its container has ended.
    async fn work(&self, ms: u32) -> Option<bool> {
        let (mut left, mut was_paused) = (Duration::from_millis(ms.into()), false);
        loop {
            if self.engine.is_paused(self.container.as_deref())? {
                was_paused = true;
            } else if left.is_zero() {
                return Some(was_paused);
            } else {
                left = left.saturating_sub(STEP);
            }
            sleep(STEP).await;
        }
    }
}
