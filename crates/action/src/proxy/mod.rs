//! The proxy: the first process in a container. It serves the contract on the container's Unix socket and delegates the
//! work according to the runtime.
//!
//! | runtime | behind the proxy |
//! | --- | --- |
//! | `builtin` | the examples of this crate, in the proxy's process |
//! | `native` | an executable made with the SDK; after `/init` its own socket is used |
//! | `actionloop` | an executable that reads requests on stdin and answers on fd 3 |
//! | `python`, `nodejs` | an interpreter with a launcher, which this crate carries, over a socket on fd 3 |
//! | `service` | the shell command in `main`, which serves HTTP by itself |
//!
//! Code comes with `/init`: `value.code`, text or base64 (`binary`). `main` names the function; `main` by default.
//! Python and Node.js code may be a zip, tar or tar.gz archive.
//!
//! **Concurrency.** With more than one run at a time, Python and Node.js runs are told apart by context
//! (`contextvars`, `AsyncLocalStorage`): lines that a run prints, from threads and executors it started too, carry
//! its activation's id, and `os.environ` / `process.env` show each run its own `__OW_…` values. Code that
//! reads the C environment (extensions, Python's child processes without `env=`) sees those of `/init`; only with a
//! concurrency of 1 is the C environment set for each run. A synchronous Python handler runs in a pool
//! of threads (at most 256), an asynchronous one on one event loop.
//!
//! **Attribution.** A log line is attributed to its own run or to none (`output`). A line from a child process or
//! native code is attributed only if no other run, and no process left by an earlier run, can have printed it.
//!
//! **Shutdown.** The proxy exits with 0 as soon as its stdin closes. The agent or a supervisor holds the other end. At
//! SIGTERM it stops a service's program, and exits after that. When the action's
//! process dies, the proxy fails the runs in progress (502, with the reason), lingers until the responses can have
//! arrived, and exits with 1. As PID 1 or subreaper, it also reaps orphans.

mod actionloop;
mod api_relay;
mod archive;
mod channel;
mod child;
mod code;
mod contents;
mod diagnose;
mod entry_advice;
mod environment;
mod exec;
mod hang_up;
mod launched;
mod left_behind;
mod line_buffer;
mod names;
mod native;
mod options;
mod output;
mod pump;
mod service;
mod stop;

use std::collections::BTreeMap;
use std::env;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use command_fds::{CommandFdExt, FdMapping};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use crate::context::since_epoch;
use crate::contract::CONTAINER_VARIABLE;
use crate::examples::Examples;
use crate::gate::Gate;
use crate::http::{self, Listener};
use crate::lines::{Lines, Stream};
use crate::sdk::HandlerTarget;
use crate::server::{Server, Target};
use crate::short_name::short_name;

pub use archive::ArchiveFormat;
#[doc(hidden)]
pub use archive::{UnpackError, list, unpack, unpack_large, unpack_layer};
pub use code::check_code;
#[doc(hidden)]
pub use code::{find_top, unpack_code};
#[doc(hidden)]
pub use contents::Contents;
pub use diagnose::other_file;
#[doc(hidden)]
pub use hang_up::hang_up_from_outside;
pub use options::{ContainerOptions, Runtime};

pub(crate) use child::ChildPid;
use child::{Child, Children};
use output::Output;

/// The descriptor on which a launcher or an ActionLoop executable answers.
const CHANNEL_FD: i32 = 3;
/// How long the proxy lingers after its child died, so that responses in flight arrive.
const LINGER: Duration = Duration::from_millis(250);
/// Timeout for responding to the runs in progress after the child died.
const LAST_ANSWERS: Duration = Duration::from_secs(5);
/// Polling interval for stdin if a process that shares it has made it non-blocking.
const STDIN_PAUSE: Duration = Duration::from_millis(10);
/// Bytes reserved for the names of sockets that programs create in `TMPDIR`.
const SOCKET_NAME_BYTES: usize = 40;
const DEFAULT_INIT_PATIENCE: Duration = Duration::from_secs(60);
const MIN_INIT_PATIENCE: Duration = Duration::from_secs(1);
const MAX_INIT_PATIENCE: Duration = Duration::from_secs(600);
const INIT_TICK: Duration = Duration::from_millis(100);
/// Stack of this process's helper threads; none of them calls deep.
const THREAD_STACK_BYTES: usize = 256 * 1024;
/// Threads for blocking work, of which only the `cpu` example has any.
const MAX_BLOCKING_THREADS: usize = 4;

/// Runs a container's proxy until its stdin ends or the process behind it does. Builds its own runtime.
pub fn run(options: ContainerOptions) -> ExitCode {
    // First record the start time, and tie this process's lifetime to its parent's.
    let examples = Examples::new();
    // If the kernel refuses either call, the agent's own clean-up is the fallback.
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    let _ = prctl::set_child_subreaper(true);
    match start(options, examples) {
        Ok(()) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("{e}");
            ExitCode::FAILURE
        }
    }
}

/// Why a proxy could not start.
#[derive(Debug, thiserror::Error)]
enum ProxyError {
    #[error("cannot enter the container's folder {folder}: {source}; create it first")]
    Workdir { folder: String, source: io::Error },
    #[error("cannot listen on {socket}: {source}; its folder must be there, and nothing may serve there yet")]
    Bind { socket: String, source: io::Error },
    #[error("the proxy could not be set up: {0}")]
    Setup(#[from] io::Error),
}

fn start(mut options: ContainerOptions, examples: Examples) -> Result<(), ProxyError> {
    let child = ChildPid::default();
    exit_with_stdin(child.clone())?;
    // Both are given relative to where this process was started.
    options.socket = std::path::absolute(&options.socket)?;
    options.workdir = std::path::absolute(&options.workdir)?;
    env::set_current_dir(&options.workdir)
        .map_err(|source| ProxyError::Workdir { folder: options.workdir.display().to_string(), source })?;
    // One thread: spawning and reaping children never race, and a container stays small.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_stack_size(THREAD_STACK_BYTES)
        .build()?;
    runtime.block_on(serve(options, examples, child))
}

/// Returns when the process behind the proxy is gone and its runs are answered.
async fn serve(options: ContainerOptions, examples: Examples, child: ChildPid) -> Result<(), ProxyError> {
    api_relay::start(|name| env::var(name).ok()).await?;
    let socket = options.socket.clone();
    let runtime = options.runtime;
    let (deaths, mut died) = mpsc::channel(1);
    let host = Host {
        children: Children::reap(child)?,
        gate: Gate::new(options.concurrency),
        lines: Arc::new(Lines::stdio(env::var_os(CONTAINER_VARIABLE).is_some())?),
        options: Arc::new(options),
        tmp: env::var_os("TMPDIR").map(|tmp| short_name(tmp.as_ref(), SOCKET_NAME_BYTES)).transpose()?,
        deaths,
    };
    let target: Box<dyn Target> = match runtime {
        Runtime::Builtin => Box::new(HandlerTarget::new(examples, host.gate.clone())),
        Runtime::Native => Box::new(native::Native::new(host.clone())),
        Runtime::ActionLoop => Box::new(actionloop::ActionLoop::new(host.clone())),
        Runtime::Service => Box::new(service::Service::new(host.clone())),
        Runtime::Python => Box::new(launched::Launched::new(host.clone(), launched::Language::Python)),
        Runtime::NodeJs => Box::new(launched::Launched::new(host.clone(), launched::Language::NodeJs)),
    };
    let server = Server::new(host.gate.clone(), host.lines.clone(), target);
    let listener =
        Listener::unix(&socket).map_err(|source| ProxyError::Bind { socket: socket.display().to_string(), source })?;
    let mut terminations = (runtime == Runtime::Service).then(|| signal(SignalKind::terminate())).transpose()?;
    tokio::spawn(http::serve(listener, server.clone()));
    let reason = tokio::select! {
        // `host` holds a sender, so `recv` returns only when the child has died.
        reason = died.recv() => reason.unwrap_or_default(),
        Some(()) = async { terminations.as_mut()?.recv().await } => {
            server.stop().await;
            return Ok(());
        }
    };
    let line = format!("embermesh: {}", crate::gate::ended(&reason));
    host.lines.unattributed(Stream::Stderr, line.as_bytes());
    let _ = tokio::time::timeout(LAST_ANSWERS, host.gate.quiet()).await;
    tokio::time::sleep(LINGER).await;
    Ok(())
}

/// What every kind of target shares.
#[derive(Debug, Clone)]
struct Host {
    options: Arc<ContainerOptions>,
    lines: Arc<Lines>,
    gate: Arc<Gate>,
    children: Arc<Children>,
    /// A name of `TMPDIR` that is short enough for sockets in it.
    tmp: Option<PathBuf>,
    deaths: mpsc::Sender<String>,
}

impl Host {
    /// Builds the command for a program behind the proxy.
    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.envs(self.tmp.iter().map(|tmp| ("TMPDIR", tmp)));
        command
    }

    /// Starts a program that gets `channel` as its fd 3, and whose output is attributed to runs.
    async fn spawn_with_channel(&self, mut command: Command, channel: OwnedFd) -> Result<(Child, Output), String> {
        let (stdout, its_stdout) = io::pipe().map_err(not_connected)?;
        let (stderr, its_stderr) = io::pipe().map_err(not_connected)?;
        let mapping = FdMapping { parent_fd: channel, child_fd: CHANNEL_FD };
        command.fd_mappings(vec![mapping]).map_err(|e| format!("cannot give the program fd {CHANNEL_FD}: {e}"))?;
        command.stdout(its_stdout).stderr(its_stderr);
        // Consuming the command closes the proxy's copies of the child's descriptors, so the child's exit causes EOF.
        let child = self.children.spawn(command).await?;
        Ok((child, Output::of(stdout, stderr, self.lines.clone()).map_err(not_connected)?))
    }

    /// Ends the container when that process exits, during a run or between runs.
    fn end_with(&self, child: Child) -> AbortHandle {
        let host = self.clone();
        tokio::spawn(async move { host.ended(&child.ended().await) }).abort_handle()
    }

    /// The process behind the proxy is gone: refuse further runs, and exit when those in progress are answered.
    fn ended(&self, reason: &str) {
        self.gate.end(reason);
        // A full channel means that an exit was already reported.
        let _ = self.deaths.try_send(reason.to_owned());
    }
}

fn not_connected(error: io::Error) -> String {
    format!("cannot connect to the action's process: {error}; check the container's limit on files")
}

/// The message in the body of a failed `/init`.
fn reason_in(body: &[u8]) -> Option<String> {
    serde_json::from_slice::<serde_json::Value>(body).ok()?["error"].as_str().map(str::to_owned)
}

/// Kills `child` and exits as soon as stdin closes. Uses a dedicated thread, because the runtime may be busy and the
/// pipe is shared with processes that expect it to block.
pub(crate) fn exit_with_stdin(child: ChildPid) -> io::Result<()> {
    let watch = move || {
        let mut ignored = [0; 64];
        let mut stdin = io::stdin().lock();
        loop {
            match stdin.read(&mut ignored) {
                Ok(0) => break,
                Ok(_) => {}
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(STDIN_PAUSE),
                Err(_) => break,
            }
        }
        child.kill();
        std::process::exit(0);
    };
    std::thread::Builder::new().name("stdin".to_owned()).stack_size(THREAD_STACK_BYTES).spawn(watch)?;
    Ok(())
}

/// How long an initialisation may take: until its deadline, or a minute without one. The agent stops waiting then.
fn init_patience(env: &BTreeMap<String, String>) -> Duration {
    let deadline = env.get("__OW_DEADLINE").and_then(|text| text.parse().ok());
    let Some(deadline) = deadline.map(Duration::from_millis) else { return DEFAULT_INIT_PATIENCE };
    deadline.saturating_sub(since_epoch()).clamp(MIN_INIT_PATIENCE, MAX_INIT_PATIENCE)
}

/// A timeout for which a freeze counts only as two ticks. A node freezes a container that waits for its memory.
async fn timeout_unless_frozen<T>(mut patience: Duration, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut work = std::pin::pin!(work);
    loop {
        let began = Instant::now();
        let outcome = timeout(patience.min(INIT_TICK), &mut work).await;
        patience = patience.saturating_sub(began.elapsed().min(2 * INIT_TICK));
        if outcome.is_ok() || patience.is_zero() {
            return outcome;
        }
    }
}
