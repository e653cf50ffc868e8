//! Starts a container, or binds a stem cell, and gives it its code.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::input::StartFailure;
use embermesh_core::{ActionId, Input, Revision};
use embermesh_engine::service::VolumeSpec;
use embermesh_engine::{ContainerSpec, EngineError, Runtime};
use embermesh_host::blocking::Blocking;
use embermesh_proto::v1::TrialReply;
use embermesh_types::action::Kind;
use embermesh_types::name;
use tokio::time::Instant;

use super::cells::Cell;
use super::hooks::StartCommands;
use super::loader::{archive_of, unless_stalled};
use super::outcome::{init_error, with_memory_advice};
use super::runtime_request::{environment, init_body};
use super::{Containers, SHUTTING_DOWN, is_shutting_down};
use crate::actions::registry::entity::{Action, Collected as _, Package};
use crate::actions::variables;

/// How long the lines that a container printed may arrive after its `/init` failed, and how many bytes of them are kept.
const START_LOGS_DELAY: Duration = Duration::from_millis(100);
const MOST_START_LOG_BYTES: usize = 64 << 10;

pub(crate) type Failure = (StartFailure, String);

impl Containers {
    pub(crate) fn spawn_start(
        self: &Arc<Self>,
        container: u64,
        action: ActionId,
        revision: Revision,
        from_cell: bool,
        allowance_mb: u64,
    ) {
        let (containers, cell) = (self.clone(), from_cell.then(|| self.cell(container)));
        tokio::spawn(async move {
            let failure = match containers.start_container(container, &action, &revision, cell, allowance_mb).await {
                Ok(outcome) => return containers.context.step(outcome),
                Err(failure) => failure,
            };
            if !containers.awaits_start(container) {
                return;
            }
            let (failure, error) = containers.blame(container, failure).await;
            tracing::warn!(container, action = %action, %error, "a container did not start");
            containers.table.note_end(container, format!("it did not start: {error}"));
            if failure == StartFailure::Init {
                containers.note_crash(container);
                containers.volumes.note_start(container, Err(error.clone()));
            }
            let logs = match failure {
                StartFailure::Init => containers.start_logs(container).await,
                _ => Vec::new(),
            };
            if !containers.trials.has(&action) {
                containers.start_errors.note(action.namespace(), action.name(), error, logs);
            } else if failure == StartFailure::Init {
                let error = containers.with_wrong_host(container, error);
                containers.trials.note_failure(
                    &action,
                    container,
                    Ok(TrialReply { error, logs, ..TrialReply::default() }),
                );
            } else {
                containers.trials.note_failure(&action, container, Err(error));
            }
            containers.context.step(Input::ContainerFailed { container, failure });
            containers.trials.take_failure(&action, container);
        });
    }

    /// False once the core has ended a start that is out of date. Its failure is no crash then.
    fn awaits_start(&self, container: u64) -> bool {
        self.context.driver().look(|core| core.inventory().awaits_start(container))
    }

    /// Code that failed to load is not at fault if the host's interpreter does not start without it either.
    async fn blame(&self, container: u64, failure: Failure) -> Failure {
        let runtime = self.get(container).and_then(|local| Some(local.entry.program()?.runtime));
        match (failure.0, runtime) {
            (StartFailure::Init | StartFailure::Engine | StartFailure::Unfit, Some(runtime)) => {
                match self.host_checks.broken_interpreter(runtime).await {
                    // A script may have needed neither interpreter, and so keeps its own error.
                    Some(_) if !matches!(runtime, Runtime::Python | Runtime::NodeJs) => {
                        (StartFailure::Unfit, failure.1)
                    }
                    Some(error) => (StartFailure::Unfit, error),
                    None => failure,
                }
            }
            _ => failure,
        }
    }

    /// Returns what to tell the core.
    async fn start_container(
        &self,
        container: u64,
        action: &ActionId,
        revision: &Revision,
        cell: Option<Arc<Cell>>,
        allowance_mb: u64,
    ) -> Result<Input, Failure> {
        let newest = self.actions.registry().get_any(action.namespace(), action.name());
        let current = newest.as_ref().and_then(Action::of).filter(|entry| Revision::from(&entry.revision) == *revision);
        // Read first: without it, a trial that has just ended would start its server.
        let release = self.trials.next_release(action).map_err(|why| (StartFailure::Init, why))?;
        let one_off = self.trials.one_off(action).or(release.clone());
        let is_one_off = one_off.is_some();
        let Some(entry) = current.cloned().or_else(|| self.trials.start(action)) else {
            // The action changed just after the call read it. Update the core, so that queued calls use the newest
            // revision.
            if let Some(newest) = &newest {
                self.actions.report_revision(newest);
            }
            return Err((StartFailure::Engine, format!("revision {revision} is no longer the newest")));
        };
        let has_code = entry.code_bytes() > 0
            || entry.has_bundle()
            || matches!(entry.kind, Kind::Builtin | Kind::Blackbox | Kind::Service);
        let Some(program) = entry.program().filter(|_| has_code) else {
            return Err((StartFailure::Init, "Missing main/no code to execute.".to_owned()));
        };
        let asked = Instant::now();
        let trial = (current.is_none() && (!is_one_off || release.is_some())).then_some(action);
        let mut spec = self.register_container(container, &entry, program, allowance_mb);
        if let Some(command) = one_off {
            self.make_one_off(container, command, &mut spec);
        }
        if trial.is_some() {
            self.watch_trial(container, &mut spec);
        }
        Box::pin(self.add_stack(&entry, trial.is_some(), &mut spec)).await.map_err(|why| (StartFailure::Init, why))?;
        Box::pin(self.search.admit_start(container)).await?;
        let id = spec.id.clone();
        let bundle =
            if entry.has_bundle() { self.loader.bring_bundles(container, &entry, &mut spec).await? } else { None };
        let archive = archive_of(&entry);
        let mut code = if archive.is_some() { None } else { self.loader.code_of(action, &entry).await? };
        if let Some((service, volume)) = spec.service.as_mut().zip(entry.volume()) {
            service.volume = Some(self.volumes.mount(container, &entry, &volume, trial).await?);
        }
        let volume = spec.service.as_ref().and_then(|service| service.volume.as_ref());
        let volume = volume.map(VolumeSpec::path_in_container);
        if let Some(service) = spec.service.as_mut().filter(|_| entry.runs_image()) {
            service.env = self.environment_of_image(container, &entry, volume.as_deref()).await?;
        }
        Box::pin(self.keeper_leases.admit_start(container)).await?;
        self.bring_up(&spec, cell).await?;
        if !self.table.read().contains_key(&container) {
            // A forced drain dropped the container during its start. No other task would remove it.
            self.engine().remove(&id).await.ok();
            return Err(given_up());
        }
        self.context.step(Input::ContainerCreated { container });
        if !self.awaits_start(container) {
            return Err(given_up());
        }
        self.allowances.report_held(container);
        let began = Instant::now();
        let unpacked = match (bundle, &archive) {
            (Some(bundle), _) => Some((self.loader.fill_from_bundle(&entry, &bundle, &spec).await?, bundle)),
            (None, Some(archive)) => self.loader.unpack(action, archive, &spec).await?,
            (None, None) => None,
        };
        if archive.is_some() && unpacked.is_none() {
            code = self.loader.code_of(action, &entry).await?;
        }
        let (unpacked, shared) = unpacked.unzip();
        let longest = Duration::from_millis(entry.start_timeout_ms());
        let deadline_ms = self.context.wall_ms() + u64::try_from(longest.as_millis()).unwrap_or(u64::MAX / 2);
        let key = self.key_of(&entry);
        let local = self.get(container).ok_or_else(given_up)?;
        let failed = |error: String| (StartFailure::Init, local.log.masked(&error));
        let variables = self.variables(container, &entry, volume.as_deref()).await?;
        let (started, api_key) = (entry.clone(), key.as_ref().map(|key| key.text.clone()));
        let encode = move || {
            init_body(&started, is_one_off, &variables, code.as_deref(), unpacked, api_key.as_deref(), deadline_ms)
        };
        // Encoding large code would hold up other calls.
        let body = self.context.lifecycle().blocking().run(encode).await;
        let body = body.map_err(|_| (StartFailure::Engine, "this node is going down".to_owned()))?;
        let reply = self.engine().init(&id, body, longest).await.map_err(|e| match e {
            EngineError::Timeout(_) if local.memory_use.stalled() >= embermesh_engine::MOST_EXTENSION => {
                (StartFailure::Busy, "Initialization timed out waiting for the node's memory to free up".to_owned())
            }
            EngineError::Timeout(limit) => (
                StartFailure::Init,
                format!("Initialization did not answer within {} ms; `--start-timeout` allows more", limit.as_millis()),
            ),
            other => failed(with_memory_advice(format!("Initialization has failed: {other}"), entry.limits.memory)),
        })?;
        if is_shutting_down(entry.kind, &reply) {
            return Err((StartFailure::Engine, SHUTTING_DOWN.to_owned()));
        }
        if reply.status != 200 {
            return Err(failed(init_error(&reply, entry.limits.memory)));
        }
        if let Some((archive, folder)) = shared.zip(self.loader.code_folder(&id))
            && let Err(error) = unless_stalled(folder.keep_compiled(archive).await)?
        {
            tracing::debug!(container = %id, %error, "not all compiled files are kept");
        }
        let commands = StartCommands { engine: self.engine(), local: &local, logs: &spec.logs };
        if let Some(command) = release {
            self.trials.begin_release(action).map_err(|why| (StartFailure::Init, why))?;
            Box::pin(commands.release(&command)).await?;
            return Ok(Input::Released { container, containers: self.trials.end_release(action) });
        }
        if !is_one_off {
            Box::pin(commands.await_ready(began + longest)).await?;
        }
        Box::pin(self.search.admit_to_requests(container, &local, trial.is_some())).await?;
        local.start.get_or_init(|| [asked, began, Instant::now()]);
        self.allowances.report_held(container);
        self.volumes.note_start(container, Ok(()));
        Ok(Input::ContainerReady { container })
    }

    /// The action's variables with its secrets, which are masked in the container's output from now on.
    async fn variables(
        &self,
        container: u64,
        action: &Action,
        volume: Option<&str>,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let secrets = self.actions.secrets_of(action).await;
        let secrets = secrets.map_err(|error| (StartFailure::Init, format!("Initialization has failed: {error}")))?;
        let local = self.get(container).ok_or_else(given_up)?;
        let of_stack = self.actions.masked_values(action).await;
        local.log.mask(secrets.values().chain(&of_stack));
        let mut variables = variables::of(action, self.package_of(action).await.as_deref(), volume);
        variables.extend(secrets.clone());
        if action.service().is_some() {
            local.named_hosts.note_variables(&variables, |name| secrets.contains_key(name));
        }
        Ok(variables)
    }

    async fn package_of(&self, action: &Action) -> Option<Arc<Package>> {
        self.actions.find::<Package>(&action.namespace, name::split(&action.name).0?).await.ok()
    }

    /// A service's image has no `/init` that could bring its variables.
    async fn environment_of_image(
        &self,
        container: u64,
        action: &Action,
        volume: Option<&str>,
    ) -> Result<Vec<(String, String)>, Failure> {
        let variables = self.variables(container, action, volume).await?;
        let env = environment(action, &variables, None, self.context.wall_ms() + action.start_timeout_ms());
        // Docker's error would quote the value.
        if let Some((name, _)) =
            env.iter().find(|(name, value)| name.is_empty() || name.contains(['=', '\0']) || value.contains('\0'))
        {
            return Err((
                StartFailure::Init,
                format!("{name:?} can't be a variable: it needs a name without `=`, and no NUL"),
            ));
        }
        Ok(env.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
    }

    async fn bring_up(&self, spec: &ContainerSpec, cell: Option<Arc<Cell>>) -> Result<(), Failure> {
        // What goes wrong with a cell says nothing about the action, whose next start has its turn at once.
        if let Some(cell) = cell {
            let busy = |error: EngineError| (StartFailure::Busy, error.to_string());
            if !*cell.is_up.wait().await {
                return Err((StartFailure::Busy, "its stem cell did not start".to_owned()));
            } else if cell.guards == spec.guards {
                return self.loader.prepare(spec).await.map_err(busy);
            }
            self.engine().remove(&spec.id).await.map_err(busy)?;
        }
        match self.engine().start(spec.clone()).await {
            Ok(()) => Ok(()),
            Err(error) => {
                Err((self.why_not_started(spec, &error, self.context.lifecycle().blocking()).await, error.to_string()))
            }
        }
    }

    async fn why_not_started(&self, spec: &ContainerSpec, error: &EngineError, blocking: Blocking) -> StartFailure {
        match error {
            EngineError::Busy(_) => return StartFailure::Busy,
            EngineError::Away(_) | EngineError::Indeterminate(_) => return StartFailure::Away,
            _ => {}
        }
        let (engine, runtime, concurrency) = (self.engine.clone(), spec.runtime, spec.concurrency);
        // Checking for an interpreter may block for as long as the interpreter takes to start.
        let supported = move || engine.supports(runtime, concurrency).is_ok();
        match blocking.run(supported).await {
            Ok(false) => StartFailure::Unfit,
            _ => StartFailure::Engine,
        }
    }

    /// The last lines that a container printed while it loaded.
    pub(super) async fn start_logs(&self, container: u64) -> Vec<String> {
        let Some(local) = self.get(container) else { return Vec::new() };
        tokio::time::sleep(START_LOGS_DELAY).await;
        let lines = local.log.take_own();
        let mut bytes = 0;
        let last_cut = lines.iter().rposition(|line| {
            bytes += line.len();
            bytes > MOST_START_LOG_BYTES
        });
        local.log.masked_lines(&lines[last_cut.map_or(0, |at| at + 1)..])
    }
}

pub(crate) fn given_up() -> Failure {
    (StartFailure::Engine, "the container was given up while it started".to_owned())
}
