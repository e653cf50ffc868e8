//! `__keep`: the process that keeps an agent's services from one agent to the next, as a supervisor does in the `process` engine.
//!
//! It waits until its stdin ends with the agent. Then it pauses the services, and ends them in good order unless another agent
//! comes in time. That one starts a keeper of its own. Whoever has the lock of the [`Absence`] may act on the containers.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State};
use bollard::query_parameters::{KillContainerOptionsBuilder, StopContainerOptionsBuilder};
use embermesh_host::clock::wall_ms;
use futures::future::join_all;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::DockerEngineConfig;
use super::api::{Api, CHANGE, Failure, QUERY_TIMEOUT};
use super::first_process::FirstProcess;
use super::labels::{self, Owner};
use super::leases::Leases;
use super::meter::Meter;
use super::open_commands::{Holder, OpenCommands};
use super::stacks::{self, Cgroup};
use crate::process::tether::Tether;

/// The subcommand that runs the keeper.
pub const KEEPER: &str = "__keep";
/// Beside the containers' folders.
const FILE: &str = ".absence";
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The keeper's argument, as JSON.
#[derive(Serialize, Deserialize)]
struct Plan {
    socket: PathBuf,
    owner: Owner,
    file: PathBuf,
    max_absence: Duration,
}

/// An agent that fails to start does not end it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Absence {
    /// The pid of the keeper that is in charge.
    keeper: u32,
    since_ms: Option<u64>,
    /// No keeper has seen it begin.
    may_be_older: bool,
    /// Docker's ids of the services that were paused for it.
    pub(super) was_running: BTreeSet<String>,
    /// The same for those whose leases are over. They end without a thaw.
    pub(super) lapsed: BTreeSet<String>,
}

/// The agent's end. Dropping it begins an absence.
#[derive(Debug)]
pub(super) struct Keeper {
    process: Child,
    tether: Arc<Tether>,
    file: PathBuf,
}

/// The locked file of the absence.
struct Ledger(File);

impl Keeper {
    /// Takes the services from the last keeper, all of them paused. Waits if that one is ending them.
    pub(super) async fn start(
        config: &DockerEngineConfig,
        api: &Api,
        max_absence: Duration,
    ) -> io::Result<(Self, Absence)> {
        let file = std::path::absolute(config.root.join(FILE))?;
        let mut ledger = Ledger::lock(&file, true).await?;
        let mut absence = ledger.read();
        let plan = Plan { socket: config.socket.clone(), owner: Owner::new(config), file: file.clone(), max_absence };
        let mut command = Command::new(&config.binary);
        command.arg0("embermesh").arg(KEEPER).arg(serde_json::to_string(&plan)?).current_dir("/").env_clear();
        let (tether, its_end) = Tether::pair()?;
        // In a group of its own, so that a Ctrl-C stops only the agent.
        let process = command.stdin(its_end).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()?;
        if let Some((scope, pid)) = config.scope.as_ref().zip(process.id()) {
            scope.admit(pid)?;
        }
        let last = std::mem::replace(&mut absence.keeper, process.id().unwrap_or(0));
        if last != 0 && last != absence.keeper {
            // It is this process's child, if the agent has restarted in place.
            std::thread::spawn(move || waitpid(Pid::from_raw(last.cast_signed()), None));
        }
        absence.may_be_older |= absence.since_ms.is_none();
        absence.since_ms.get_or_insert_with(wall_ms);
        absence.pause_services(api, &plan.owner).await.ok();
        ledger.write(&absence)?;
        Ok((Self { process, tether: Arc::new(tether), file }, absence))
    }

    pub(super) fn holder(&self) -> Holder {
        Holder(Arc::downgrade(&self.tether))
    }

    /// The agent has started.
    pub(super) async fn end_absence(&self) -> io::Result<()> {
        let absence = Absence { keeper: self.process.id().unwrap_or(0), ..Absence::default() };
        Ledger::lock(&self.file, true).await?.write(&absence)
    }
}

/// `args` are those after `__keep`.
pub fn keep(mut args: impl Iterator<Item = String>) -> ExitCode {
    let mut run = || {
        let plan = serde_json::from_str(&args.next().unwrap_or_default())?;
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(outlast_agent(plan))
    };
    run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn outlast_agent(plan: Plan) -> io::Result<()> {
    let terminations = signal(SignalKind::terminate())?;
    let mut leases = Leases::new(plan.socket.clone());
    let commands = OpenCommands::follow(Tether::new(io::stdin().as_fd().try_clone_to_owned()?)?, &mut leases).await;
    tokio::join!(wait_out_absence(&plan, leases, terminations), commands.end_all(&plan.socket)).0
}

async fn wait_out_absence(plan: &Plan, leases: Leases, mut terminations: Signal) -> io::Result<()> {
    let (mut ends_at, mut are_paused, mut is_terminated) = (None, false, false);
    loop {
        // No agent comes once the data folder has been deleted.
        let mut ledger = Ledger::lock(&plan.file, false).await.ok();
        let mut absence = ledger.as_ref().map(Ledger::read).unwrap_or_default();
        if ledger.is_some() && absence.keeper != std::process::id() {
            return Ok(());
        }
        let known_lapses = absence.lapsed.len();
        absence.lapsed.extend(leases.over());
        let passed = Duration::from_millis(wall_ms().saturating_sub(*absence.since_ms.get_or_insert_with(wall_ms)));
        let ends_at = *ends_at.get_or_insert(Instant::now() + plan.max_absence.saturating_sub(passed));
        let Some(ledger) = ledger.as_mut().filter(|_| !is_terminated && Instant::now() < ends_at) else {
            return end_services(plan, &absence.lapsed).await.map_err(io::Error::other);
        };
        if !are_paused {
            match async { absence.pause_services(&Api::connect(&plan.socket).await?, &plan.owner).await }.await {
                // The agent may have gone between the removal of a stack's members and that of its network.
                Ok(0) => return end_services(plan, &absence.lapsed).await.map_err(io::Error::other),
                paused => are_paused = paused.is_ok(),
            }
            ledger.write(&absence).ok();
        } else if absence.lapsed.len() > known_lapses {
            ledger.write(&absence).ok();
        }
        ledger.0.unlock()?;
        is_terminated = timeout(LOOK_EVERY, terminations.recv()).await.is_ok();
    }
}

impl Absence {
    pub(super) fn began_ms(&self) -> Option<u64> {
        self.since_ms.filter(|_| !self.may_be_older)
    }

    /// Returns how many services there are.
    async fn pause_services(&mut self, api: &Api, owner: &Owner) -> Result<usize, Failure> {
        let services = services(api, owner).await?;
        let running = |service: &ContainerSummary| service.id.clone().filter(|_| is_paused(service) == Some(false));
        self.was_running.extend(services.iter().filter_map(running));
        let pause = async |service: &ContainerSummary| match (Cgroup::among(service.labels.as_ref()), running(service))
        {
            // Members outlive their anchor.
            (Some(stack), _) if stack.freezer().is_some() => stack.freeze().await,
            (None, Some(id)) => api.pause(&id).await,
            _ => Ok(()),
        };
        join_all(services.iter().map(pause)).await.into_iter().collect::<Result<(), _>>()?;
        Ok(services.len())
    }
}

/// `None` if the container has ended, or has not begun.
pub(super) fn is_paused(listed: &ContainerSummary) -> Option<bool> {
    let by_docker = match listed.state? {
        State::RUNNING => false,
        State::PAUSED => true,
        _ => return None,
    };
    Cgroup::among(listed.labels.as_ref()).map_or(Some(by_docker), |stack| Some(stack.freezer()?.is_frozen()))
}

async fn services(api: &Api, owner: &Owner) -> Result<Vec<ContainerSummary>, Failure> {
    let mut listed = api.list(&owner.filter()).await?;
    listed.retain(|it| owner.own_id(it).is_some() && labels::stop_timeout(it).is_some());
    Ok(listed)
}

async fn end_services(plan: &Plan, lapsed: &BTreeSet<String>) -> Result<(), Failure> {
    let api = Api::connect(&plan.socket).await?;
    let end = async |service: ContainerSummary| {
        let (id, label) = service.id.as_ref().zip(plan.owner.own_id(&service))?;
        if let Some(stack) = Cgroup::among(service.labels.as_ref()) {
            if !lapsed.contains(id) {
                stack.stop_members(&api).await.ok();
            }
            stack.kill();
            return Some(());
        }
        if !lapsed.contains(id) {
            stop_service(&api, id, labels::stop_timeout(&service)?).await.ok();
        }
        api.remove(id).await.ok();
        api.remove(&plan.owner.warden_name(&label)).await.ok()
    };
    join_all(services(&api, &plan.owner).await?.into_iter().map(end)).await;
    // One after another, so that no call waits behind a hundred others until its deadline.
    stacks::remove_selected(&api, &plan.owner.filter()).await
}

/// Stops a stack's member, or a service that no agent has in its table, in good order.
pub(super) async fn stop_service(api: &Api, id: &str, stop_timeout: Duration) -> Result<(), Failure> {
    let inspected = api.inspect(id).await?;
    let first = FirstProcess::of(&inspected);
    let state = inspected.state.unwrap_or_default();
    if state.paused == Some(true) {
        api.unpause(id).await?;
    }
    if let Some(Ok(brake)) = Meter::of(&state, id).as_ref().map(Meter::brake) {
        brake.release(false).ok();
    }
    if first.as_ref().is_some_and(FirstProcess::takes_only_sigterm) {
        let sigterm = KillContainerOptionsBuilder::new().signal("SIGTERM").build();
        api.within(QUERY_TIMEOUT, api.docker().kill_container(id, Some(sigterm))).await.ok();
    }
    let has_had_time = match first.filter(FirstProcess::is_deaf) {
        // The kernel would drop the signal, and the grace would pass in vain.
        Some(first) if first.is_alone() => true,
        Some(first) => timeout(stop_timeout, first.stop_programs_behind(api)).await.unwrap_or(true),
        None => false,
    };
    let seconds = if has_had_time { 0 } else { stop_timeout.as_millis().div_ceil(1000).try_into().unwrap_or(i32::MAX) };
    let docker = api.docker();
    let stop = docker.stop_container(id, Some(StopContainerOptionsBuilder::new().t(seconds).build()));
    // Not `within`, which would take a server's time for a slow engine.
    let stopped = timeout(stop_timeout + CHANGE, stop).await;
    stopped.map_or(Ok(()), |answer| answer.map(drop).map_err(|error| api.failure(&error)))
}

impl Ledger {
    async fn lock(path: &Path, may_create: bool) -> io::Result<Self> {
        let path = path.to_owned();
        let open = move || {
            let file = File::options().read(true).write(true).create(may_create).truncate(false).open(path)?;
            file.lock().map(|()| Self(file))
        };
        spawn_blocking(open).await?
    }

    fn read(&self) -> Absence {
        serde_json::from_reader(io::BufReader::new(&self.0)).unwrap_or_default()
    }

    /// In place, which a full disk allows too.
    fn write(&mut self, absence: &Absence) -> io::Result<()> {
        let json = serde_json::to_vec(absence)?;
        self.0.rewind()?;
        self.0.write_all(&json)?;
        self.0.set_len(json.len() as u64)
    }
}
