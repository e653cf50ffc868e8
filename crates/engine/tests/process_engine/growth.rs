//! Allowances. The tests of both engines run these cases.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use embermesh_engine::{ContainerSpec, Engine, EngineError, EngineEvent};
use futures::future::{BoxFuture, FutureExt, pending};
use serde_json::{Value, json};
use tokio::sync::mpsc::Receiver;
use tokio::time::{sleep, timeout};

use crate::fixture::{LONG, SECOND, cases};

const LIMIT_MB: u64 = 256;
const ALLOWANCE_MB: u64 = 48;
/// What a container may take on a busy host before it is frozen.
const OVERSHOOT_MB: u64 = 64;
const GROWTH_MB: u64 = 200;

type Case = for<'a> fn(Grower<'a>) -> Pin<Box<dyn Future<Output = ()> + 'a>>;

cases![
    a_container_is_stalled_at_its_allowance_until_that_is_raised,
    a_container_is_stalled_before_it_has_used_its_allowance_up,
    a_container_near_its_allowance_is_reported_repeatedly_without_a_stall,
    a_steady_container_is_not_reported_again_until_it_grows,
    an_allowance_is_lowered_only_if_the_container_fits,
    a_stalled_container_stays_so_over_a_pause,
    a_raise_during_a_pause_takes_effect_at_the_resume,
    a_stalled_container_can_be_removed,
    cached_files_stall_nothing,
    memory_that_displaces_cached_files_is_noticed,
    memory_that_follows_deleted_files_is_noticed,
    files_in_memory_stall_their_writer,
    a_stall_does_not_count_against_the_timeout_of_a_start,
];

/// One container with an allowance.
pub(crate) struct Grower<'a> {
    engine: &'a dyn Engine,
    spec: ContainerSpec,
    events: Receiver<EngineEvent>,
    file_on_disk: PathBuf,
    file_in_memory: PathBuf,
}

impl<'a> Grower<'a> {
    /// The folders are as the container sees them.
    pub(crate) fn new(engine: &'a dyn Engine, spec: ContainerSpec, on_disk: &Path, in_memory: &Path) -> Self {
        Self {
            engine,
            spec: ContainerSpec { memory_mb: LIMIT_MB, allowance_mb: Some(ALLOWANCE_MB), ..spec },
            events: engine.events().unwrap(),
            file_on_disk: on_disk.join("file"),
            file_in_memory: in_memory.join("file"),
        }
    }

    pub(crate) async fn start(&self) {
        self.engine.growth().unwrap().check_host().unwrap();
        self.engine.start(self.spec.clone()).await.unwrap();
    }

    /// Returns a run that has outgrown the allowance.
    pub(crate) async fn stall(&mut self) -> BoxFuture<'a, ()> {
        let mut run = self.run(json!({"do": "keep", "mb": GROWTH_MB}));
        self.expect_stalled(&mut run).await;
        run
    }

    fn run(&self, body: Value) -> BoxFuture<'a, ()> {
        let engine = self.engine;
        let id = self.spec.id.clone();
        async move { assert_eq!(engine.run(&id, body.to_string().into(), 4 * LONG).await.unwrap().status, 200) }.boxed()
    }

    /// Waits for two reports of a stall, which are a second apart.
    async fn expect_stalled(&mut self, run: &mut BoxFuture<'a, ()>) {
        while self.events.try_recv().is_ok() {}
        for _ in 0..2 {
            tokio::select! {
                () = &mut *run => panic!("it was not stalled"),
                held_mb = self.report_of(ALLOWANCE_MB) => assert!(held_mb < ALLOWANCE_MB + OVERSHOOT_MB, "{held_mb} MB"),
            }
        }
        println!("stalled {} MB above its allowance", self.held_mb() - ALLOWANCE_MB);
    }

    async fn report_of(&mut self, least_mb: u64) -> u64 {
        let report = async {
            loop {
                match self.events.recv().await.unwrap() {
                    EngineEvent::Held { held_mb, .. } if held_mb >= least_mb => return held_mb,
                    EngineEvent::Held { .. } => {}
                    EngineEvent::Died { reason, .. } => panic!("it died: {reason}"),
                }
            }
        };
        timeout(LONG, report).await.expect("no report")
    }

    async fn allow(&self, allowance_mb: u64) -> u64 {
        self.engine.growth().unwrap().allow(&self.spec.id, allowance_mb).await.unwrap()
    }

    fn held_mb(&self) -> u64 {
        self.engine.growth().unwrap().held_mb(&self.spec.id).unwrap()
    }

    /// Waits until two reports would have been due. By then nothing polls, and only the kernel tells of growth.
    async fn until_calm(&mut self) {
        let silence = async { while timeout(2 * SECOND, self.events.recv()).await.is_ok() {} };
        timeout(LONG, silence).await.expect("the reports go on");
    }

    async fn fill_cache(&self) {
        self.run(json!({"do": "copy", "path": self.file_on_disk, "mb": LIMIT_MB + 32})).await;
    }
}

async fn a_container_is_stalled_at_its_allowance_until_that_is_raised(mut it: Grower<'_>) {
    it.start().await;
    it.until_calm().await;
    let run = it.stall().await;
    assert_eq!(it.allow(LIMIT_MB).await, LIMIT_MB);
    run.await;
    it.report_of(GROWTH_MB).await;
    assert!(it.spec.memory_use.stalled() >= SECOND / 2);
}

async fn a_container_is_stalled_before_it_has_used_its_allowance_up(mut it: Grower<'_>) {
    it.start().await;
    it.run(json!({"do": "keep", "mb": 1})).await;
    it.until_calm().await;
    let run = it.run(json!({"do": "keep", "mb": ALLOWANCE_MB - 2 - it.held_mb()}));
    // The run may end before the stall.
    it.expect_stalled(&mut run.then(|()| pending()).boxed()).await;
}

async fn a_container_near_its_allowance_is_reported_repeatedly_without_a_stall(mut it: Grower<'_>) {
    it.start().await;
    it.allow(160).await;
    it.run(json!({"do": "keep", "mb": 148 - it.held_mb()})).await;
    for _ in 0..3 {
        it.report_of(141).await;
    }
    assert_eq!(it.spec.memory_use.stalled(), Duration::ZERO);
}

async fn a_steady_container_is_not_reported_again_until_it_grows(mut it: Grower<'_>) {
    it.start().await;
    it.report_of(1).await;
    it.until_calm().await;
    let used = it.spec.memory_use.clone();
    let steady = async {
        // Its own thread takes one more look before it leaves the container to the lookout.
        while used.steady_since().is_none_or(|since| since.elapsed() < SECOND * 3 / 2) {
            sleep(SECOND / 20).await;
        }
    };
    timeout(LONG, steady).await.expect("it is never steady");
    let since = used.steady_since().unwrap();
    // This is too little for the kernel's bell.
    let grown_mb = it.held_mb() + 4;
    it.run(json!({"do": "keep", "mb": 5})).await;
    timeout(5 * SECOND, it.report_of(grown_mb)).await.expect("its growth is not reported");
    assert!(!used.is_steady_since(since));
}

async fn an_allowance_is_lowered_only_if_the_container_fits(mut it: Grower<'_>) {
    it.start().await;
    it.allow(LIMIT_MB).await;
    it.run(json!({"do": "keep", "mb": 20})).await;
    assert_eq!(it.allow(20).await, LIMIT_MB);
    assert_eq!(it.allow(ALLOWANCE_MB).await, ALLOWANCE_MB);
    drop(it.stall().await);
}

async fn a_stalled_container_stays_so_over_a_pause(mut it: Grower<'_>) {
    it.start().await;
    let mut run = it.stall().await;
    assert!(it.engine.pause(&it.spec.id).await.unwrap() >= ALLOWANCE_MB * 7 / 8);
    it.engine.resume(&it.spec.id).await.unwrap();
    it.expect_stalled(&mut run).await;
    it.allow(LIMIT_MB).await;
    run.await;
}

async fn a_raise_during_a_pause_takes_effect_at_the_resume(mut it: Grower<'_>) {
    it.start().await;
    let mut run = it.stall().await;
    it.engine.pause(&it.spec.id).await.unwrap();
    assert_eq!(it.allow(LIMIT_MB).await, LIMIT_MB);
    assert!(timeout(SECOND, &mut run).await.is_err(), "it ran while it was paused");
    it.engine.resume(&it.spec.id).await.unwrap();
    run.await;
}

async fn a_stalled_container_can_be_removed(mut it: Grower<'_>) {
    it.start().await;
    drop(it.stall().await);
    it.engine.remove(&it.spec.id).await.unwrap();
    let late = it.engine.growth().unwrap().allow(&it.spec.id, LIMIT_MB).await;
    assert_matches!(late, Err(EngineError::Unknown(_)));
}

async fn cached_files_stall_nothing(it: Grower<'_>) {
    it.start().await;
    it.fill_cache().await;
    it.run(json!({"do": "delete", "path": it.file_on_disk})).await;
    assert_eq!(it.spec.memory_use.stalled(), Duration::ZERO);
}

async fn memory_that_displaces_cached_files_is_noticed(mut it: Grower<'_>) {
    it.start().await;
    it.fill_cache().await;
    it.until_calm().await;
    drop(it.stall().await);
}

async fn memory_that_follows_deleted_files_is_noticed(mut it: Grower<'_>) {
    it.start().await;
    it.fill_cache().await;
    it.until_calm().await;
    it.run(json!({"do": "delete", "path": it.file_on_disk})).await;
    drop(it.stall().await);
}

async fn files_in_memory_stall_their_writer(mut it: Grower<'_>) {
    it.start().await;
    let mut run = it.run(json!({"do": "copy", "path": it.file_in_memory, "mb": GROWTH_MB}));
    it.expect_stalled(&mut run).await;
    it.allow(LIMIT_MB).await;
    run.await;
}

async fn a_stall_does_not_count_against_the_timeout_of_a_start(mut it: Grower<'_>) {
    it.start().await;
    let engine = it.engine;
    let id = it.spec.id.clone();
    let patience = 5 * SECOND;
    let body = json!({"do": "keep", "mb": ALLOWANCE_MB + OVERSHOOT_MB}).to_string();
    let mut init = async move { drop(engine.init(&id, body.into(), patience).await.unwrap()) }.boxed();
    while it.spec.memory_use.stalled() < patience {
        it.expect_stalled(&mut init).await;
    }
    it.allow(LIMIT_MB).await;
    init.await;
}
