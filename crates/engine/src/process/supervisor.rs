//! `__supervise`: the program between an agent and a container.
//!
//! The supervisor stays outside the container's PID namespace, process group and cgroup, so a pause does not stop
//! it. Its stdin is the `Tether` to its agent, and its `Keeper` says when the container ends.
//!
//! The order of its steps matters. Only a process with one thread can enter a user namespace, and no thread can be created
//! after entering a PID namespace, so the threads of a network begin in between. The main thread starts the proxy, whose
//! parent-death signal is tied to it.
//!
//! Arguments: `[PLACE] [--scope FILE]… [--batch] [--network RULE] --isolation NAME --processes N -- ARGUMENTS`; the last are for
//! `__container`. `PLACE` is `[--cgroup FILE]… [--confine JSON] [--files N]`. `[PLACE] --probe NAME` exits with 0 if this host
//! allows that isolation and confinement, `--probe-network NAME` if it allows a network, and `--probe-batch` batch scheduling.
//! `PLACE --enter ARGUMENTS` joins the cgroups, confines the process, and then runs this program with the arguments.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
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
pub(super) const COMMAND: &str = "__supervise";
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
pub fn supervise(args: impl Iterator<Item = String>) -> ExitCode {
    let outcome = match Task::parse(args) {
        Ok(Task::Check(isolation, place)) => check(isolation, &place).map(|()| 0),
        Ok(Task::CheckBatch) => schedule_as_batch().map(|()| 0).map_err(|error| Failure::of("SCHED_BATCH", error)),
        Ok(Task::CheckNetwork(isolation)) => check_network(isolation).map(|()| 0),
        Ok(Task::Enter(place, args)) => enter(&place, &args),
        Ok(Task::Run(options)) => run(&options),
        Err(message) => Err(message.into()),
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

#[derive(Debug, PartialEq, Eq)]
enum Task {
    Run(Options),
    Check(Isolation, Place),
    CheckBatch,
    CheckNetwork(Isolation),
    Enter(Place, Vec<String>),
}

/// What the first process of a container enters.
#[derive(Debug, Default, PartialEq, Eq)]
struct Place {
    /// The files through which it joins its cgroups.
    cgroups: Vec<String>,
    /// A [`Confinement`] as JSON.
    confinement: Option<String>,
    /// The most open files of each process. The supervisor's relay needs more.
    files: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
struct Options {
    isolation: Isolation,
    place: Place,
    /// The files through which the supervisor leaves the agent's cgroups.
    scope: Vec<String>,
    batch: bool,
    /// The [`Rule`] of its own network, as JSON.
    network: Option<String>,
    /// Its name in that network.
    host_name: Option<String>,
    processes: u64,
    container: Vec<String>,
}

impl Task {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Task, String> {
        let (mut isolation, mut place, mut batch) = (None, Place::default(), false);
        let (mut processes, mut network, mut scope) = (None, None, Vec::new());
        let mut host_name = None;
        while let Some(name) = args.next() {
            if name == "--" {
                let missing = || "an option is missing: --isolation, --processes".to_owned();
                return Ok(Task::Run(Options {
                    isolation: isolation.ok_or_else(missing)?,
                    place,
                    scope,
                    batch,
                    network,
                    host_name,
                    processes: processes.ok_or_else(missing)?,
                    container: args.collect(),
                }));
            }
            if name == "--probe-batch" {
                return Ok(Task::CheckBatch);
            }
            if name == "--enter" {
                return Ok(Task::Enter(place, args.collect()));
            }
            if name == "--batch" {
                batch = true;
                continue;
            }
            let value = args.next().ok_or_else(|| format!("{name} has no value"))?;
            let number = || value.parse().map_err(|_| format!("{name} {value}: not a number"));
            match name.as_str() {
                "--isolation" => isolation = Some(value.parse()?),
                "--probe" => return Ok(Task::Check(value.parse()?, place)),
                "--probe-network" => return Ok(Task::CheckNetwork(value.parse()?)),
                "--confine" => place.confinement = Some(value),
                "--cgroup" => place.cgroups.push(value),
                "--scope" => scope.push(value),
                "--network" => network = Some(value),
                "--host-name" => host_name = Some(value),
                "--files" => place.files = Some(number()?),
                "--processes" => processes = Some(number()?),
                _ => return Err(format!("unknown option {name}")),
            }
        }
        Err("nothing to run: `--` is missing".to_owned())
    }
}

fn run(options: &Options) -> Result<u8, Failure> {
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
        let process = spawn_container(options)?;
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
            for folder in options.place.cgroups.iter().filter_map(|entrance| Path::new(entrance).parent()) {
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
        cgroups::join(Path::new(entrance)).map_err(|error| format!("cannot join {entrance}: {error}"))?;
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

fn make_network(rule: &str, host_name: Option<&str>, uploads: TaskTracker, is_confined: bool) -> io::Result<()> {
    // From the container's `work` folder, whose whole path may be too long for a socket's address.
    let [warden_socket, hosts_path] = [WARDEN_SOCKET, HOSTS].map(|name| Path::new("..").join(name));
    relay::enter_new_network(serde_json::from_str(rule)?, uploads)?;
    // A container that can't have the file still runs. A confined one mounts it itself.
    let hosts = internal::copy_hosts(&hosts_path).inspect_err(|_| _ = fs::remove_file(&hosts_path)).ok();
    let hosts = hosts.filter(|_| is_confined || root_fs::cover(HOSTS_FILE, &hosts_path).is_ok());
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
    let inside =
        spawn_retrying(|| first_process(place).args([COMMAND, "--probe", Isolation::ProcessGroup.as_str()]).spawn());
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
fn first_process(place: &Place) -> Command {
    let mut command = Command::new(OWN_BINARY);
    command.arg0("embermesh");
    if *place != Place::default() {
        command.arg(COMMAND).args(place.cgroups.iter().flat_map(|entrance| ["--cgroup", entrance]));
        if let Some(confinement) = &place.confinement {
            command.args(["--confine", confinement]);
        }
        if let Some(files) = place.files {
            command.args(["--files", &files.to_string()]);
        }
        command.arg("--enter");
    }
    command
}

/// Returns only on failure. The change of user clears the parent-death signal, which the proxy sets afterwards.
fn enter(place: &Place, args: &[String]) -> Result<u8, Failure> {
    for entrance in &place.cgroups {
        cgroups::join(Path::new(entrance)).map_err(|error| Failure::of("cannot join the container's cgroup", error))?;
    }
    if let Some(files) = place.files {
        limit(Resource::RLIMIT_NOFILE, files)?;
    }
    let mut program = OWN_BINARY;
    if let Some(json) = &place.confinement {
        serde_json::from_str::<Confinement>(json)
            .map_err(|error| format!("--confine {json}: {error}"))?
            .apply(!place.cgroups.is_empty())?;
        program = root_fs::PROGRAM;
    }
    Err(Failure::of(
        "cannot run this program in the container",
        Command::new(program).arg0("embermesh").args(args).exec(),
    ))
}

fn spawn_container(options: &Options) -> Result<Child, String> {
    let mut command = first_process(&options.place);
    // The proxy exits when that pipe closes.
    command.arg(CONTAINER_COMMAND).args(&options.container).process_group(0).stdin(Stdio::piped());
    spawn_retrying(|| command.spawn()).map_err(|error| format!("cannot start {CONTAINER_COMMAND}: {error}"))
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

    fn parse(line: &str) -> Result<Task, String> {
        Task::parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn what_follows_the_dashes_is_for_the_container() {
        let line = "--isolation process-group --cgroup a --cgroup b --files 2 --processes 3 -- --socket s --files 9";
        let Task::Run(options) = parse(line).unwrap() else { panic!("not a run") };
        assert_eq!((options.isolation, options.place.cgroups.join(" ")), (Isolation::ProcessGroup, "a b".to_owned()));
        assert_eq!((options.place.files, options.processes), (Some(2), 3));
        assert_eq!(options.container, ["--socket", "s", "--files", "9"]);
    }

    #[test]
    fn wrong_arguments_are_refused_and_named() {
        for (line, named) in [
            ("", "--"),
            ("--files 1 --", "missing"),
            ("--files x --", "--files x"),
            ("--files", "--files"),
            ("--isolation none --", "none"),
            ("--speed 1 --", "--speed"),
        ] {
            let message = parse(line).unwrap_err();
            assert!(message.contains(named), "{line}: {message}");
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
