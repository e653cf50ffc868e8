//! The cases; each is run with each isolation that the host allows, and confined.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use embermesh_engine::process::{Isolation, ProcessEngine, ProcessEngineConfig};
use embermesh_engine::{ContainerSpec, Engine, EngineError, EngineEvent, Guards, Reply, Runtime};
use futures::FutureExt as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::fixture::{LONG, Lines, OPEN_MESH, SECOND, ask, cases, refused, spec};
use crate::processes::{self, until};

/// The mode with confinement. The other modes are the names of isolations.
pub(crate) const CONFINED: &str = "confined";

type Case = for<'a> fn(&'a Bench) -> Pin<Box<dyn Future<Output = ()> + 'a>>;

pub(crate) mod arrivals;
pub(crate) mod memory;

// A case with `_with_python_` in its name is ignored unless it is asked for.
cases![
    a_container_starts_runs_pauses_resumes_and_is_removed,
    its_environment_and_limits_are_its_own,
    its_processes_are_scheduled_as_batch,
    grandchildren_that_left_their_session_stop_continue_and_end_with_it,
    a_container_that_ends_by_itself_is_reported_once,
    a_removed_container_is_not_reported,
    removing_a_dead_container_leaves_others_alone,
    removing_again_or_what_never_was_succeeds,
    a_paused_container_can_be_removed,
    nothing_outlives_a_killed_agent,
    nothing_outlives_a_killed_supervisor,
    a_start_with_python_fails_with_what_its_program_said,
    an_abandoned_start_leaves_nothing,
    a_start_that_is_abandoned_after_its_success_leaves_nothing,
    an_abandoned_run_leaves_the_container_usable,
    a_run_over_its_time_out_says_so,
    an_answer_that_is_too_large_says_so,
    a_container_gets_no_more_processes_than_its_bound,
    lines_arrive_with_their_activation,
    a_second_socket_is_used_only_inside_the_own_folder,
    many_runs_at_once_share_a_container,
    calls_for_unknown_containers_and_a_second_start_are_refused,
    a_deep_data_folder_works,
    what_a_program_printed_in_its_only_run_is_here_when_that_ends,
    shutdown_ends_everything_and_refuses_more,
];

/// One engine with a folder of its own.
pub(crate) struct Bench {
    folder: tempfile::TempDir,
    mode: &'static str,
    isolation: Isolation,
    pub(crate) engine: ProcessEngine,
    lines: Arc<Lines>,
    id: String,
}

fn config(root: PathBuf, mode: &str) -> ProcessEngineConfig {
    let spare = root.with_extension("spare");
    let mut config = ProcessEngineConfig::new("/proc/self/exe", [root, spare], "n1", "http://127.0.0.1:3233");
    match mode {
        CONFINED => config.confine = true,
        name => config.isolation = Isolation::ALL.into_iter().find(|it| it.as_str() == name).unwrap(),
    }
    // As usual on real hosts, only what root uses has cgroups.
    config.cgroups = config.isolation == Isolation::PidNamespace;
    config.max_files = 300;
    config
}

impl Bench {
    /// `None` if the host refuses that mode.
    pub(crate) fn new(mode: &'static str) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let engine = ProcessEngine::new(config(folder.path().join("containers"), mode)).unwrap();
        let id = format!("n1-{}-{}", folder.path().file_name()?.to_str()?.replace('.', ""), mode.len());
        let isolation = engine.isolation();
        let is_allowed = engine.confines() || isolation.as_str() == mode;
        is_allowed.then(|| Bench { folder, mode, isolation, engine, lines: Arc::default(), id })
    }

    pub(crate) async fn end(self) {
        self.engine.shutdown().await;
        assert!(processes::of(&self.id).is_empty(), "a case left a process behind");
        assert_eq!(processes::cgroups_of(&self.id), [""; 0].map(PathBuf::from), "a case left a cgroup behind");
    }

    pub(crate) fn spec(&self) -> ContainerSpec {
        spec(&self.id, self.lines.clone())
    }

    async fn start(&self) {
        self.engine.start(self.spec()).await.unwrap();
    }

    async fn ask(&self, body: Value, timeout: Duration) -> Result<Reply, EngineError> {
        self.engine.run(&self.id, Bytes::from(body.to_string()), timeout).await
    }

    async fn run(&self, body: Value) -> Value {
        let reply = self.ask(body, LONG).await.unwrap();
        assert_eq!(reply.status, 200);
        serde_json::from_slice(&reply.body).unwrap()
    }

    fn container_folder(&self) -> PathBuf {
        self.folder.path().join("containers").join(&self.id)
    }

    /// Waits for the report of a container's death and asserts that no other event follows.
    async fn only_death(&self) -> String {
        let mut events = self.engine.events().unwrap();
        let event = tokio::time::timeout(LONG, events.recv()).await.expect("no report").unwrap();
        let EngineEvent::Died { id, reason } = event else { panic!("{event:?}") };
        assert_eq!(id, self.id);
        // A request after the container's death is refused, so it certainly did not run.
        let later = self.ask(json!({"do": "echo"}), LONG).await;
        assert_matches!(&later, Err(EngineError::Refused(why)) if why.ends_with(&reason));
        self.engine.remove(&self.id).await.unwrap();
        assert!(events.try_recv().is_err(), "reported twice");
        reason
    }
}

async fn a_container_starts_runs_pauses_resumes_and_is_removed(bench: &Bench) {
    bench.start().await;
    let reply = bench.engine.init(&bench.id, Bytes::from_static(b"{}"), LONG).await.unwrap();
    assert_eq!((reply.status, reply.log_lines), (200, Some(2)));
    let pid = bench.run(json!({"do": "echo"})).await["pid"].as_u64().unwrap();
    assert_eq!(pid == 1, bench.isolation != Isolation::ProcessGroup, "pid {pid}");
    bench.run(json!({"do": "daemons", "count": 9})).await;

    bench.engine.pause(&bench.id).await.unwrap();
    assert!(processes::inside(&bench.id).iter().all(|process| process.stopped));
    let stuck = bench.ask(json!({"do": "echo"}), Duration::from_millis(100)).await;
    assert_matches!(stuck, Err(EngineError::Timeout(_)));
    bench.engine.pause(&bench.id).await.unwrap();

    bench.engine.resume(&bench.id).await.unwrap();
    assert_eq!(bench.run(json!({"do": "echo"})).await["pid"].as_u64(), Some(pid));
    assert!(bench.container_folder().exists());
    bench.engine.remove(&bench.id).await.unwrap();
    assert!(processes::of(&bench.id).is_empty());
    assert!(!bench.container_folder().exists());
}

async fn its_processes_are_scheduled_as_batch(bench: &Bench) {
    bench.start().await;
    let policies: Vec<_> = processes::inside(&bench.id).iter().map(|process| process.policy).collect();
    assert_eq!(policies, [nix::libc::SCHED_BATCH]);
}

async fn its_environment_and_limits_are_its_own(bench: &Bench) {
    bench.start().await;
    let environment = bench.run(json!({"do": "environment"})).await;
    let work = bench.container_folder().canonicalize().unwrap().join("work");
    for (name, value) in [
        ("__EMBERMESH_CONTAINER", bench.id.as_str()),
        ("__EMBERMESH_MAX_RESULT_BYTES", "1048576"),
        ("__EMBERMESH_MEMORY_MB", "128"),
        ("__EMBERMESH_NODE", "n1"),
        ("__OW_API_HOST", "http://127.0.0.1:3233"),
        ("__OW_ALLOW_CONCURRENT", "true"),
        ("HOME", work.to_str().unwrap()),
        ("TMPDIR", work.join("tmp").to_str().unwrap()),
    ] {
        assert_eq!(environment[name], value, "{name}");
    }
    // These eight, PATH, LANG and EMBERMESH_SERVICES.
    assert_eq!(environment.as_object().unwrap().len(), 11, "{environment}");

    let limits = bench.run(json!({"do": "limits"})).await;
    let line = |name: &str| limits.as_str().unwrap().lines().find(|line| line.starts_with(name)).unwrap().to_owned();
    assert!(line("Max data size").contains("unlimited"), "{}", line("Max data size"));
    assert!(line("Max open files").contains(" 300 "), "{}", line("Max open files"));
    assert!(line("Max core file size").contains(" 0 "), "{}", line("Max core file size"));
    if bench.isolation == Isolation::UserAndPidNamespace {
        assert!(line("Max processes").contains(" 1024 "), "{}", line("Max processes"));
    }
}

async fn grandchildren_that_left_their_session_stop_continue_and_end_with_it(bench: &Bench) {
    bench.start().await;
    bench.run(json!({"do": "daemons", "count": 3})).await;
    let daemons = || processes::inside(&bench.id).into_iter().filter(|process| process.args.contains("stays"));
    until("three daemons run", || daemons().count() == 3).await;
    bench.engine.pause(&bench.id).await.unwrap();
    assert_eq!(daemons().filter(|daemon| daemon.stopped).count(), 3);
    bench.engine.resume(&bench.id).await.unwrap();
    until("all run again", || daemons().filter(|daemon| !daemon.stopped).count() == 3).await;
    bench.engine.remove(&bench.id).await.unwrap();
    assert_eq!(daemons().count(), 0);
}

/// Asserts that a run failed because its container ended. On a stalled machine the exit may be detected too late for
/// the error to name the reason.
fn expect_ended(outcome: &Result<Reply, EngineError>, reason: &str) {
    let told = match outcome {
        Err(EngineError::Died(why)) => why.starts_with(reason),
        Err(EngineError::Indeterminate(_)) => true,
        _ => false,
    };
    assert!(told, "{outcome:?}");
}

async fn a_container_that_ends_by_itself_is_reported_once(bench: &Bench) {
    bench.start().await;
    let outcome = bench.ask(json!({"do": "exit", "code": 7}), LONG).await;
    expect_ended(&outcome, "exit status 7");
    let reason = bench.only_death().await;
    assert_eq!(reason, "exit status 7; it said: exiting on purpose");
}

async fn a_removed_container_is_not_reported(bench: &Bench) {
    let mut events = bench.engine.events().unwrap();
    assert!(bench.engine.events().is_none());
    bench.start().await;
    let body = json!({"do": "sleep", "ms": 60_000});
    let (outcome, removed) = tokio::join!(bench.ask(body, LONG), async {
        until("the run has begun", || !processes::inside(&bench.id).is_empty()).await;
        bench.engine.remove(&bench.id).await
    });
    removed.unwrap();
    expect_ended(&outcome, "it was removed");
    assert!(events.try_recv().is_err());
}

/// The kernel may reuse a dead container's ids for processes that start later.
async fn removing_a_dead_container_leaves_others_alone(bench: &Bench) {
    let mut events = bench.engine.events().unwrap();
    bench.start().await;
    assert!(bench.ask(json!({"do": "exit", "code": 0}), LONG).await.is_err());
    events.recv().await.unwrap();
    let others: Vec<String> = (0..4).map(|n| format!("{}-{n}", bench.id)).collect();
    for id in &others {
        bench.engine.start(spec(id, bench.lines.clone())).await.unwrap();
    }
    bench.engine.remove(&bench.id).await.unwrap();
    for id in &others {
        ask(&bench.engine, id, json!({"do": "echo"})).await.unwrap();
    }
    assert!(events.try_recv().is_err());
}

async fn removing_again_or_what_never_was_succeeds(bench: &Bench) {
    bench.start().await;
    let (first, second) = tokio::join!(bench.engine.remove(&bench.id), bench.engine.remove(&bench.id));
    first.and(second).unwrap();
    bench.engine.remove(&bench.id).await.unwrap();
    bench.engine.remove("never").await.unwrap();
}

async fn a_paused_container_can_be_removed(bench: &Bench) {
    bench.start().await;
    bench.run(json!({"do": "daemons", "count": 2})).await;
    bench.engine.pause(&bench.id).await.unwrap();
    bench.engine.remove(&bench.id).await.unwrap();
    assert!(processes::of(&bench.id).is_empty());
}

async fn nothing_outlives_a_killed_agent(bench: &Bench) {
    let root = bench.folder.path().join("other");
    let mut agent = Command::new("/proc/self/exe")
        .args(["__agent", root.to_str().unwrap(), bench.mode, &bench.id])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(agent.stdout.take().unwrap()).lines();
    let up = tokio::task::spawn_blocking(move || lines.map_while(Result::ok).any(|line| line == "up")).await.unwrap();
    assert!(up, "the agent did not come up");
    // Two supervisors, two containers of which one is paused, and a daemon in each.
    let other = format!("{}-paused", bench.id);
    assert_eq!((processes::of(&bench.id).len(), processes::of(&other).len()), (3, 3));
    agent.kill().unwrap();
    agent.wait().unwrap();
    let all_gone = || processes::of(&bench.id).is_empty() && processes::of(&other).is_empty();
    until("all are gone", all_gone).await;
    until("their cgroups are gone", || processes::cgroups_of(&bench.id).is_empty()).await;
    assert!(root.join(&bench.id).exists());
    let _next_life = ProcessEngine::new(config(root.clone(), bench.mode)).unwrap();
    assert!(!root.join(&bench.id).exists(), "the folder was left over");
}

/// Starts two containers with a daemon each, stops one, says so and waits to be killed.
pub(crate) fn agent(mut args: impl Iterator<Item = String>) -> ExitCode {
    let mut next = || args.next().unwrap();
    let (root, mode, id) = (PathBuf::from(next()), next(), next());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let engine = ProcessEngine::new(config(root, &mode)).unwrap();
        let paused = format!("{id}-paused");
        for id in [&id, &paused] {
            engine.start(spec(id, Arc::<Lines>::default())).await.unwrap();
            ask(&engine, id, json!({"do": "daemons", "count": 1})).await.unwrap();
            until("the daemon runs", || processes::of(id).iter().any(|process| process.args.contains("stays"))).await;
            until("its starter is gone", || processes::of(id).len() == 3).await;
        }
        engine.pause(&paused).await.unwrap();
        println!("up");
        std::future::pending::<()>().await;
    });
    ExitCode::SUCCESS
}

async fn nothing_outlives_a_killed_supervisor(bench: &Bench) {
    bench.start().await;
    if bench.isolation != Isolation::ProcessGroup {
        bench.run(json!({"do": "daemons", "count": 1})).await;
    }
    let supervisor = processes::of(&bench.id).into_iter().find(|process| process.args.contains("__supervise")).unwrap();
    kill(Pid::from_raw(supervisor.pid), Signal::SIGKILL).unwrap();
    let reason = bench.only_death().await;
    assert!(reason.contains("supervisor was killed"), "{reason}");
    assert!(processes::of(&bench.id).is_empty());
}

async fn a_start_with_python_fails_with_what_its_program_said(bench: &Bench) {
    let spec = ContainerSpec { runtime: Runtime::Python, ..bench.spec() };
    let message = refused(bench.engine.start(spec).await);
    assert!(message.contains("exit status 3") && message.contains("cannot start on purpose"), "{message}");
    let interpreter = message.split("interpreter is ").nth(1).unwrap();
    assert!(interpreter.starts_with('/') && !interpreter.contains("shims"), "{message}");
    assert!(!bench.container_folder().exists());
    assert_matches!(bench.ask(json!({"do": "echo"}), LONG).await, Err(EngineError::Unknown(_)));
}

async fn an_abandoned_start_leaves_nothing(bench: &Bench) {
    for delay in [0, 1, 2, 4, 8] {
        let abandoned = tokio::time::timeout(Duration::from_millis(delay), bench.engine.start(bench.spec())).await;
        if abandoned.is_ok() {
            bench.engine.remove(&bench.id).await.unwrap();
        }
        bench.until_nothing_is_left().await;
    }
}

async fn a_start_that_is_abandoned_after_its_success_leaves_nothing(bench: &Bench) {
    let mut start = bench.engine.start(bench.spec());
    until("the start has begun", || (&mut start).now_or_never().is_none() && !bench.is_unknown()).await;
    let until_ready = async {
        while bench.engine.pause(&bench.id).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LONG, until_ready).await.unwrap();
    drop(start);
    bench.until_nothing_is_left().await;
}

impl Bench {
    async fn until_nothing_is_left(&self) {
        let is_gone = || processes::of(&self.id).is_empty() && !self.container_folder().exists() && self.is_unknown();
        until("nothing is left", is_gone).await;
    }

    fn is_unknown(&self) -> bool {
        matches!(self.engine.resume(&self.id).now_or_never(), Some(Err(EngineError::Unknown(_))))
    }
}

async fn an_abandoned_run_leaves_the_container_usable(bench: &Bench) {
    bench.start().await;
    for _ in 0..10 {
        let run = bench.ask(json!({"do": "sleep", "ms": 60_000}), LONG);
        assert!(tokio::time::timeout(Duration::from_millis(5), run).await.is_err());
        bench.run(json!({"do": "echo"})).await;
    }
}

async fn a_run_over_its_time_out_says_so(bench: &Bench) {
    bench.start().await;
    let short = Duration::from_millis(50);
    let outcome = bench.ask(json!({"do": "sleep", "ms": 60_000}), short).await;
    assert_matches!(outcome, Err(EngineError::Timeout(after)) if after == short);
    bench.run(json!({"do": "echo"})).await;
}

async fn an_answer_that_is_too_large_says_so(bench: &Bench) {
    bench.start().await;
    assert_eq!(bench.ask(json!({"do": "answer", "bytes": 1 << 20}), LONG).await.unwrap().body.len(), 1 << 20);
    let outcome = bench.ask(json!({"do": "answer", "bytes": 2 << 20}), LONG).await;
    assert_matches!(outcome, Err(EngineError::TooLarge { .. }));
    bench.run(json!({"do": "echo"})).await;
}

async fn a_container_gets_no_more_processes_than_its_bound(bench: &Bench) {
    bench.engine.start(ContainerSpec { guards: Guards { tasks: 60, ..OPEN_MESH }, ..bench.spec() }).await.unwrap();
    let has_rlimit = bench.isolation == Isolation::UserAndPidNamespace && !nix::unistd::geteuid().is_root();
    if has_rlimit || !processes::cgroups_of(&bench.id).is_empty() {
        // Here the kernel refuses the process that exceeds the limit. The stand-in panics and closes the connection.
        let outcome = bench.ask(json!({"do": "hogs", "count": 100, "mb": 0}), LONG).await;
        let count = processes::inside(&bench.id).len();
        assert!(outcome.is_err() && count <= 60, "{outcome:?}, {count} processes");
        return;
    }
    // The container may be killed before it responds.
    let _ = bench.ask(json!({"do": "hogs", "count": 70, "mb": 0}), LONG).await;
    let reason = bench.only_death().await;
    assert!(reason.starts_with("too many threads: ") && reason.contains("over the limit of 60 "), "{reason}");
}

async fn lines_arrive_with_their_activation(bench: &Bench) {
    bench.start().await;
    let id = "0123456789abcdef0123456789abcdef";
    let end = format!("\x1e{id}\x1fXXX_THE_END_OF_A_WHISK_ACTIVATION_XXX\n");
    bench.run(json!({"do": "print", "lines": format!("free\n\x1e{id}\x1fbound\n{end}")})).await;
    let expected: Vec<String> = ["Stdout", "Stderr"]
        .iter()
        .flat_map(|stream| [format!("{stream} - free"), format!("{stream} {id} bound"), format!("{stream} {id} ends")])
        .collect();
    until("all lines have come", || {
        let seen = bench.lines.0.lock().unwrap();
        let of = |stream: &str| seen.iter().filter(|line| line.starts_with(stream)).cloned().collect::<Vec<_>>();
        [of("Stdout"), of("Stderr")].concat() == expected
    })
    .await;
}

async fn a_second_socket_is_used_only_inside_the_own_folder(bench: &Bench) {
    bench.start().await;
    let init = |file: &str| bench.engine.init(&bench.id, Bytes::from(json!({"socket": file}).to_string()), LONG);
    init("../direct").await.unwrap();
    // Leave only the second socket.
    std::fs::remove_file(bench.container_folder().join("socket")).unwrap();
    bench.run(json!({"do": "echo"})).await;
    // A confined container can't make a socket outside its folder.
    let outside = (bench.mode != CONFINED).then(|| bench.folder.path().join("outside"));
    for ignored in outside.into_iter().chain([bench.container_folder().join("work/below")]) {
        init(ignored.to_str().unwrap()).await.unwrap();
        std::fs::remove_file(&ignored).unwrap();
        bench.run(json!({"do": "echo"})).await;
    }
}

async fn many_runs_at_once_share_a_container(bench: &Bench) {
    bench.start().await;
    let begun = Instant::now();
    let runs = (0..200).map(|_| bench.run(json!({"do": "sleep", "ms": 200})));
    let pids = futures::future::join_all(runs).await;
    assert!(begun.elapsed() < 10 * SECOND, "they waited for each other: {:?}", begun.elapsed());
    assert!(pids.iter().all(|pid| *pid == pids[0]));
}

async fn calls_for_unknown_containers_and_a_second_start_are_refused(bench: &Bench) {
    let body = Bytes::from_static(b"{}");
    assert_matches!(bench.engine.run("never", body.clone(), LONG).await, Err(EngineError::Unknown(_)));
    assert_matches!(bench.engine.init("never", body, LONG).await, Err(EngineError::Unknown(_)));
    assert_matches!(bench.engine.pause("never").await, Err(EngineError::Unknown(_)));
    assert_matches!(bench.engine.resume("never").await, Err(EngineError::Unknown(_)));
    bench.start().await;
    assert_matches!(bench.engine.start(bench.spec()).await, Err(EngineError::Refused(why)) if why.contains("exists"));
    bench.run(json!({"do": "echo"})).await;
    assert!(refused(bench.engine.supports(Runtime::ActionLoop, 2)).contains("concurrency 2"));
    bench.engine.supports(Runtime::ActionLoop, 1).unwrap();
}

async fn what_a_program_printed_in_its_only_run_is_here_when_that_ends(bench: &Bench) {
    let spec = ContainerSpec { runtime: Runtime::Native, concurrency: 1, ..bench.spec() };
    bench.engine.start(spec).await.unwrap();
    for text in ["no newline", "one line\nand a half"] {
        bench.run(json!({"do": "print", "lines": text})).await;
        let read = std::mem::take(&mut *bench.lines.0.lock().unwrap());
        let of = |stream: &str| text.lines().map(|line| format!("{stream} - {line}")).collect::<Vec<_>>();
        assert!([of("Stdout"), of("Stderr")].iter().flatten().all(|line| read.contains(line)), "{read:?}");
    }
}

async fn a_deep_data_folder_works(bench: &Bench) {
    let deep = bench.folder.path().join("d".repeat(120));
    let engine = ProcessEngine::new(config(deep, bench.mode)).unwrap();
    engine.start(bench.spec()).await.unwrap();
    ask(&engine, &bench.id, json!({"do": "echo"})).await.unwrap();
    engine.shutdown().await;
}

async fn shutdown_ends_everything_and_refuses_more(bench: &Bench) {
    bench.start().await;
    let second = format!("{}-2", bench.id);
    bench.engine.start(spec(&second, bench.lines.clone())).await.unwrap();
    bench.engine.shutdown().await;
    assert!(processes::of(&bench.id).is_empty() && processes::of(&second).is_empty());
    let root = bench.folder.path().join("containers");
    assert_eq!(std::fs::read_dir(root).unwrap().count(), 0);
    assert_matches!(bench.engine.start(bench.spec()).await, Err(EngineError::Refused(_)));
}
