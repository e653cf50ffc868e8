//! `__supervise`: the program between an agent and a container.
//!
//! The supervisor stays outside the container's PID namespace, process group and cgroup, so a pause does not stop
//! it. Its stdin is the `Tether` to its agent, and its `Keeper` says when the container ends.
//!
//! The order of its steps matters. Only a process with one thread can enter a user namespace, and no thread can be created
//! after entering a PID namespace, so the threads of a network begin in between. The main thread starts the proxy, whose
//! parent-death signal is tied to it.
//!
//! Its first argument is a `Task` as JSON. The agent and the supervisor that it starts are the same program, so that form is
//! free to change. Further arguments are for the program that the task runs.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;
use std::{fs, io, thread};

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getgid, getpid, getuid, sethostname, setsid};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::task::TaskTracker;

use super::confinement::Confinement;
use super::failure::{FAILED, Failure, REFUSED, is_refusal};
use super::keeper::Keeper;
use super::members::Scope;
use super::tether::Tether;
use super::{Isolation, cgroups, freeze, root_fs};
use crate::folder::{HOSTS, WARDEN_SOCKET};
use crate::network::internal::{self, HOSTS_FILE, Outlet};
use crate::network::{Rule, relay, warden};

/// The subcommand that runs the supervisor.
const COMMAND: &str = "__supervise";
const CONTAINER_COMMAND: &str = "__container";
pub(super) const OWN_BINARY: &str = "/proc/self/exe";
/// Makes the OOM killer prefer containers when the host runs out of memory.
const OOM_SCORE: &str = "500";
const BUSY_ATTEMPTS: u32 = 50;
const BUSY_PAUSE: Duration = Duration::from_millis(10);
const SWEEP_PASSES: u32 = 400;
const SWEEP_PAUSE: Duration = Duration::from_millis(2);
/// The time in which the relay may pass on what an ended container has sent.
const LAST_UPLOADS: Duration = Duration::from_secs(1);
const END_DEADLINE: Duration = Duration::from_secs(5);

/// Runs one container to its end. `args` are those after `__supervise`. To be called before the process
/// has any other thread.
pub fn supervise(mut args: impl Iterator<Item = String>) -> ExitCode {
    let outcome = match serde_json::from_str(&args.next().unwrap_or_default()) {
        Ok(Task::Check(isolation, place)) => check(isolation, &place).map(|()| 0),
        Ok(Task::CheckBatch) => schedule_as_batch().map(|()| 0).map_err(|error| Failure::of("SCHED_BATCH", error)),
        Ok(Task::CheckNetwork(isolation)) => check_network(isolation).map(|()| 0),
        Ok(Task::Enter(place)) => enter(&place, args),
        Ok(Task::Run(options)) => run(&options, args),
        Err(error) => Err(format!("the task can't be read: {error}").into()),
    };
    match outcome {
        Ok(status) => ExitCode::from(status),
        Err(Failure { message, status }) => {
            eprintln!("supervisor: {message}");
            ExitCode::from(status)
        }
    }
}

/// Retries a spawn while the executable is busy. Another thread or its fork may still have the file open for writing.
pub(super) fn spawn_retrying<C>(mut spawn: impl FnMut() -> io::Result<C>) -> io::Result<C> {
    let mut attempt = 1;
    loop {
        match spawn() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && attempt < BUSY_ATTEMPTS => {
                attempt += 1;
                thread::sleep(BUSY_PAUSE);
            }
            outcome => return outcome,
        }
    }
}

/// What the supervisor is started for. A check exits with 0 if this host allows what it tries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// Supervises a container. The further arguments are for `__container`.
    Run(Box<Options>),
    Check(Isolation, Place),
    CheckBatch,
    CheckNetwork(Isolation),
    /// Joins the cgroups, confines the process, and then runs this program with the further arguments.
    Enter(Place),
}

/// What the first process of a container enters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    /// The files through which it joins its cgroups.
    pub(super) cgroups: Vec<PathBuf>,
    pub(super) confinement: Option<Confinement>,
    /// The most open files of each process. The supervisor's relay needs more.
    pub(super) files: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Options {
    pub(super) isolation: Isolation,
    pub(super) place: Place,
    /// The files through which the supervisor leaves the agent's cgroups.
    pub(super) scope: Vec<PathBuf>,
    pub(super) batch: bool,
    /// The rule of its own network.
    pub(super) network: Option<Rule>,
    /// Its name in that network.
    pub(super) host_name: Option<String>,
    pub(super) processes: u64,
}

impl Task {
    /// The arguments with which this program carries the task out. Fails if a path is not UTF-8.
    pub(super) fn arguments(&self) -> io::Result<[String; 2]> {
        Ok([COMMAND.to_owned(), serde_json::to_string(self)?])
    }
}

fn run(options: &Options, args: impl Iterator<Item = String>) -> Result<u8, Failure> {
    prepare(options)?;
    isolate_user(options.isolation, options.place.confinement.is_some())?;
    let uploads = TaskTracker::new();
    if let Some(rule) = &options.network {
        make_network(rule, options.host_name.as_deref(), uploads.clone(), options.place.confinement.is_some())
            .map_err(|error| Failure::of("cannot make the container's network", error))?;
    }
    // After the relay's thread has begun, which must not wait for a core.
    if options.batch {
        let _ = schedule_as_batch();
    }
    isolate_processes(options.isolation)?;
    if options.isolation == Isolation::UserAndPidNamespace {
        // The kernel counts this limit per user namespace, so here it covers only this container. Otherwise it would
        // cover all of the user's processes, and not apply to root. The engine's watcher enforces the limit in those
        // cases.
        limit(Resource::RLIMIT_NPROC, options.processes)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot wait for events: {error}"))?;
    runtime.block_on(async {
        // Subscribe before spawning the child, so that its exit can't be missed.
        let mut children = signal(SignalKind::child()).map_err(|error| format!("cannot watch children: {error}"))?;
        let mut terminated =
            signal(SignalKind::terminate()).map_err(|error| format!("cannot watch SIGTERM: {error}"))?;
        let agent = io::stdin().as_fd().try_clone_to_owned().and_then(Tether::new);
        let agent = agent.map_err(|error| format!("stdin is not a socket: {error}"))?;
        let process = spawn_container(&options.place, args)
            .map_err(|error| format!("cannot start {CONTAINER_COMMAND}: {error}"))?;
        let child = Pid::from_raw(process.id().cast_signed());
        let exited = async {
            loop {
                if let Some(status) = reap(child) {
                    return status;
                }
                children.recv().await;
            }
        };
        tokio::pin!(exited);
        let mut keeper = Keeper::new(child, agent);
        let has_to_end = async {
            tokio::select! {
                () = keeper.keep() => {}
                _ = terminated.recv() => {}
            }
            keeper.stop().await;
        };
        let (status, was_ended) = tokio::select! {
            biased;
            () = has_to_end => (end(child, &mut exited).await, true),
            status = &mut exited => (status, false),
        };
        if options.isolation == Isolation::ProcessGroup {
            sweep();
        }
        uploads.close();
        tokio::time::timeout(LAST_UPLOADS, uploads.wait()).await.ok();
        // The agent may be gone. If the container ended by itself, the agent still has to read the cause in the cgroup.
        if was_ended || keeper.is_alone() {
            for folder in options.place.cgroups.iter().filter_map(|entrance| entrance.parent()) {
                cgroups::remove(folder).ok();
            }
        }
        keeper.finish(status);
        Ok(status)
    })
}

/// Applies the settings and limits of the supervisor, which its descendants inherit.
fn prepare(options: &Options) -> Result<(), String> {
    let _ = prctl::set_name(c"embermesh-sup");
    // Detach from the agent's terminal and its Ctrl-C. Fails only if this process is already a group leader.
    let _ = setsid();
    for entrance in &options.scope {
        cgroups::join(entrance).map_err(|error| format!("cannot join {}: {error}", entrance.display()))?;
    }
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    // Huge pages would round small heaps up, and the kernel would go on forming them in a paused container.
    let _ = prctl::set_thp_disable(true);
    // Forbid setuid: an unprivileged agent could not stop another user's process.
    prctl::set_no_new_privs().map_err(|error| format!("cannot give up gaining privileges: {error}"))?;
    if options.isolation == Isolation::ProcessGroup {
        prctl::set_child_subreaper(true).map_err(|error| format!("cannot adopt orphans: {error}"))?;
    }
    limit(Resource::RLIMIT_CORE, 0)
}

/// A batch process has its usual share of the processor, but does not preempt others when it wakes. Otherwise each
/// request that the agent writes would interrupt the agent and cool its caches.
#[allow(unsafe_code, reason = "neither nix nor rustix wraps this call")]
fn schedule_as_batch() -> Result<(), Errno> {
    // SAFETY: `sched_param` consists of integers, and the call only reads it.
    Errno::result(unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) }).map(drop)
}

fn limit(resource: Resource, value: u64) -> Result<(), String> {
    let failed = |error: Errno| format!("cannot limit {resource:?} to {value}: {error}");
    let (_, hard) = getrlimit(resource).map_err(failed)?;
    setrlimit(resource, value.min(hard), value.min(hard)).map_err(failed)
}

fn isolate_user(isolation: Isolation, confined: bool) -> Result<(), Failure> {
    if isolation != Isolation::UserAndPidNamespace {
        return Ok(());
    }
    // Only root of the namespace keeps its capabilities over `exec`, and confinement needs them for its mounts.
    let ids = if confined { (0, 0) } else { (getuid().as_raw(), getgid().as_raw()) };
    enter_user_namespace(ids).map_err(|error| Failure::of(format!("isolation {isolation} was refused"), error))
}

/// Takes effect for the processes that are started from now on.
fn isolate_processes(isolation: Isolation) -> Result<(), Failure> {
    if isolation == Isolation::ProcessGroup {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_NEWPID).map_err(|error| Failure::of(format!("isolation {isolation} was refused"), error))
}

fn make_network(rule: &Rule, host_name: Option<&str>, uploads: TaskTracker, is_confined: bool) -> io::Result<()> {
    // From the container's `work` folder, whose whole path may be too long for a socket's address.
    let [warden_socket, hosts_path] = [WARDEN_SOCKET, HOSTS].map(|name| Path::new("..").join(name));
    relay::enter_new_network(rule.clone(), uploads)?;
    // A container that can't have the file still runs. A confined one mounts it itself.
    let hosts = internal::copy_hosts(&hosts_path).inspect_err(|_| _ = fs::remove_file(&hosts_path)).ok();
    let hosts = hosts.filter(|_| is_confined || root_fs::cover(HOSTS_FILE, &hosts_path).is_ok());
    if hosts.is_some() && !is_confined {
        root_fs::hide_name_cache().ok();
    }
    // Programs look their own name up, so it can only change with that file.
    if let Some((name, mut hosts)) = host_name.zip(hosts.as_ref()) {
        hosts.seek(SeekFrom::End(0))?;
        writeln!(hosts, "\n127.0.0.1 {name}")?;
        unshare(CloneFlags::CLONE_NEWUTS)?;
        sethostname(name)?;
    }
    let outlet = hosts.map(Outlet::new).transpose()?;
    let agent = UnixStream::connect(warden_socket)?;
    thread::Builder::new().spawn(move || warden::serve(agent, Ok(()), outlet.as_ref())).map(drop)
}

fn check_network(isolation: Isolation) -> Result<(), Failure> {
    isolate_user(isolation, false)?;
    relay::enter_new_network(Rule::default(), TaskTracker::new()).map_err(|error| {
        // Kernels say in many ways that they lack a module.
        let is_shortage = matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock)
            || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS));
        let status = if is_shortage { FAILED } else { REFUSED };
        Failure { message: format!("the host refuses a network namespace: {error}"), status }
    })
}

/// Enters a new user namespace, in which this process has the given ids. Its files still belong to the agent's user.
pub(super) fn enter_user_namespace((user, group): (u32, u32)) -> io::Result<()> {
    let (outer_user, outer_group) = (getuid(), getgid());
    unshare(CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {outer_user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {outer_group} 1"))
}

/// Tests an isolation by applying it to this disposable process.
fn check(isolation: Isolation, place: &Place) -> Result<(), Failure> {
    isolate_user(isolation, place.confinement.is_some())?;
    isolate_processes(isolation)?;
    if isolation == Isolation::ProcessGroup {
        return Ok(());
    }
    let exit_at_once = Task::Check(Isolation::ProcessGroup, Place::default());
    let inside = spawn_retrying(|| first_process(place)?.args(exit_at_once.arguments()?).spawn());
    match inside.and_then(|mut child| child.wait()) {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure {
            message: format!("isolation {isolation}: its first process ended with {status}"),
            status: if is_refusal(status) { REFUSED } else { FAILED },
        }),
        Err(error) => Err(Failure::of(format!("isolation {isolation}: no process can be started in it"), error)),
    }
}

/// The command that runs this program as the first process of a container.
fn first_process(place: &Place) -> io::Result<Command> {
    let mut command = Command::new(OWN_BINARY);
    command.arg0("embermesh");
    if *place != Place::default() {
        command.args(Task::Enter(place.clone()).arguments()?);
    }
    Ok(command)
}

/// Returns only on failure. The change of user clears the parent-death signal, which the proxy sets afterwards.
fn enter(place: &Place, args: impl Iterator<Item = String>) -> Result<u8, Failure> {
    for entrance in &place.cgroups {
        cgroups::join(entrance).map_err(|error| Failure::of("cannot join the container's cgroup", error))?;
    }
    if let Some(files) = place.files {
        limit(Resource::RLIMIT_NOFILE, files)?;
    }
    let mut program = OWN_BINARY;
    if let Some(confinement) = &place.confinement {
        confinement.apply(!place.cgroups.is_empty())?;
        program = root_fs::PROGRAM;
    }
    Err(Failure::of(
        "cannot run this program in the container",
        Command::new(program).arg0("embermesh").args(args).exec(),
    ))
}

fn spawn_container(place: &Place, args: impl Iterator<Item = String>) -> io::Result<Child> {
    let mut command = first_process(place)?;
    // The proxy exits when that pipe closes.
    command.arg(CONTAINER_COMMAND).args(args).process_group(0).stdin(Stdio::piped());
    spawn_retrying(|| command.spawn())
}

/// Kills the container's first process. In a PID namespace the kernel then kills all others.
async fn end(child: Pid, exited: impl Future<Output = u8>) -> u8 {
    let _ = kill(child, Signal::SIGKILL);
    tokio::time::timeout(END_DEADLINE, exited).await.unwrap_or(FAILED)
}

/// Reaps all exited children, including adopted orphans. Returns the status of `child` if it was among them.
fn reap(child: Pid) -> Option<u8> {
    let mut found = None;
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => found = Some(code.to_le_bytes()[0]),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                found = Some(128 + (signal as i32).to_le_bytes()[0]);
            }
            Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => return found,
            Ok(_) | Err(Errno::EINTR) => {}
            Err(_) => return found,
        }
    }
}

/// Kills all remaining descendants. Orphans are reparented to this process, so none is missed.
fn sweep() {
    let scope = Scope::Supervisor(getpid().as_raw());
    for _ in 0..SWEEP_PASSES {
        if matches!(freeze::kill_members(&scope), Ok(0)) {
            return;
        }
        thread::sleep(SWEEP_PAUSE);
        reap(getpid());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_task_that_is_missing_or_unknown_is_refused() {
        for args in [vec![], vec![r#"{"Speed":1}"#.to_owned()]] {
            assert_eq!(supervise(args.into_iter()), ExitCode::from(FAILED));
        }
    }

    #[test]
    fn a_busy_executable_is_tried_again_and_not_for_ever() {
        let mut calls = 0;
        let busy = || io::Error::from(io::ErrorKind::ExecutableFileBusy);
        let outcome = spawn_retrying(|| {
            calls += 1;
            if calls < 3 { Err(busy()) } else { Ok(calls) }
        });
        assert_eq!(outcome.unwrap(), 3);
        let mut calls = 0;
        let outcome = spawn_retrying::<()>(|| {
            calls += 1;
            Err(busy())
        });
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::ExecutableFileBusy);
        assert_eq!(calls, BUSY_ATTEMPTS);
    }
}
