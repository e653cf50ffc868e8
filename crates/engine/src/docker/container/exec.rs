//! Runs a command of `embermesh exec`: beside the server by Docker's own `exec`, or as the first process of a one-off container.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bollard::Docker;
use bollard::container::{AttachContainerResults, LogOutput};
use bollard::exec::{ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::{ContainerCreateBody, ExecConfig};
use bollard::query_parameters::{AttachContainerOptionsBuilder, ResizeContainerTTYOptionsBuilder};
use embermesh_http::Stream;
use embermesh_http::exec::{self, Command, Frame, HANG_UP_COMMAND, MARK_VARIABLE, MOST_FRAME_BYTES, Output, Size};
use futures::StreamExt as _;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use uuid::Uuid;

use super::Container;
use crate::EngineError;
use crate::docker::api::{CHANGE, Failure, QUERY_TIMEOUT};
use crate::docker::engine::Shared;
use crate::docker::labels::cluster_labels;
use crate::docker::open_commands::{Process, UNKNOWN_STATUS, helper_name, new_helper_name, run_helper};
use crate::docker::spec;

/// With its usual keys, Docker would hold each Ctrl-P back.
const DETACH_KEYS: &str = "ctrl-^,ctrl-@,ctrl-^,ctrl-@";
/// Docker prints its own error as if it were the program's output.
const NOT_STARTED: &[u8] = b"OCI runtime exec failed";

/// Turns the create request of a service into that of a one-off container.
pub(super) fn replace_server(body: &mut ContainerCreateBody, command: &Command) {
    body.entrypoint = Some(command.program_and_arguments());
    body.cmd = None;
    body.tty = Some(command.terminal.is_some());
    body.open_stdin = Some(true);
    body.stdin_once = Some(true);
    body.env.get_or_insert_default().extend(terminal_variable(command));
    let host = body.host_config.get_or_insert_default();
    // PID 1 would not get a Ctrl-C.
    host.init = Some(true);
    host.console_size = command.terminal.as_ref().map(|it| vec![it.size.rows.into(), it.size.columns.into()]);
}

impl Container {
    pub(in crate::docker) async fn exec(
        self: Arc<Self>,
        engine: Arc<Shared>,
        command: &Command,
    ) -> Result<Box<dyn Stream>, EngineError> {
        let member = self.stack.as_ref().map(|stack| command.member.as_deref().unwrap_or(&stack.model.front));
        let id = self.programs()?.into_iter().find(|(name, _)| *name == member).map(|(_, id)| id.to_owned());
        let id = id.ok_or_else(|| EngineError::Refused("its stack has no such member now".to_owned()))?;
        let (near, far) = tokio::io::duplex(2 * MOST_FRAME_BYTES);
        // In a task, so that a program is never started without somebody to end it.
        tokio::spawn(self.attend(engine, id, command.clone(), far));
        Ok(Box::new(near))
    }

    async fn attend(self: Arc<Self>, engine: Arc<Shared>, id: String, command: Command, mut connection: DuplexStream) {
        let mark = marks_of(&self.id) + &Uuid::new_v4().simple().to_string();
        let release = || engine.holder.get().map(|holder| holder.release(&mark));
        let started = match self.is_one_off {
            true => self.start_first(&engine, id, &mark).await,
            false => start_beside(&engine, id, &command, &mark).await,
        };
        let (process, AttachContainerResults { output: mut printed, input }) = match started {
            Ok(started) => started,
            Err(failure) => {
                release();
                return exec::refuse(&mut connection, UNKNOWN_STATUS, &failure.to_string()).await;
            }
        };
        let (engine, process, is_end_unknown) = (&*engine, &process, &AtomicBool::new(false));
        let follow = |output: Output, sizes| async move {
            let pass_on = async {
                let mut is_first = true;
                while let Some(Ok(piece)) = printed.next().await {
                    let is_error = matches!(piece, LogOutput::StdErr { .. })
                        || (std::mem::take(&mut is_first) && piece.as_ref().starts_with(NOT_STARTED));
                    output.send(if is_error { Frame::Stderr } else { Frame::Stdout }, piece.into_bytes()).await;
                }
                process.status(&engine.api).await
            };
            let status = tokio::select! {
                status = pass_on => status,
                Some(never) = process.follow_size(engine, sizes) => match never {},
            };
            if let Err(failure) = &status {
                is_end_unknown.store(true, Ordering::Relaxed);
                output.remark(&format!("the program's end is not known: {failure}")).await;
            }
            status.unwrap_or(UNKNOWN_STATUS)
        };
        let mut input = Some(input);
        let has_ended =
            exec::attend(&mut connection, &mut input, follow).await && !is_end_unknown.load(Ordering::Relaxed);
        if !has_ended {
            let _turn = engine.hang_ups.acquire().await;
            if let Err(error) = process.hang_up(&engine.api, &helper_name(&mark)).await {
                // The keeper goes on holding its input open.
                return tracing::warn!(container = %self.id, %error, "a command whose caller has gone may still run");
            }
        }
        release();
    }

    async fn start_first(
        &self,
        engine: &Shared,
        container: String,
        mark: &str,
    ) -> Result<(Process, AttachContainerResults), Failure> {
        let streams = AttachContainerOptionsBuilder::new().stream(true).stdin(true).stdout(true).stderr(true);
        let process = Process::First { container: container.clone() };
        let docker = process.client(engine, mark)?;
        let attach = docker.attach_container(&container, Some(streams.detach_keys(DETACH_KEYS).build()));
        let attached = engine.api.within(QUERY_TIMEOUT, attach).await?;
        engine.api.start(&container).await?;
        if self.stack.is_none() {
            self.find_meter(engine, &container).await;
        }
        Ok((process, attached))
    }
}

async fn start_beside(
    engine: &Shared,
    container: String,
    command: &Command,
    mark: &str,
) -> Result<(Process, AttachContainerResults), Failure> {
    let config = ExecConfig {
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(command.terminal.is_some()),
        console_size: command.terminal.as_ref().map(|it| vec![it.size.rows.into(), it.size.columns.into()]),
        detach_keys: Some(DETACH_KEYS.to_owned()),
        env: Some(terminal_variable(command).into_iter().chain([format!("{MARK_VARIABLE}={mark}")]).collect()),
        cmd: Some(command.program_and_arguments()),
        ..ExecConfig::default()
    };
    let helper = helper_for(engine, &container, mark).await.map_err(|error| Failure::Refused(error.to_string()))?;
    let exec = engine.api.within(QUERY_TIMEOUT, engine.api.docker().create_exec(&container, config)).await?.id;
    let process = Process::Beside { exec: exec.clone(), helper: Box::new(helper.clone()) };
    let options = StartExecOptions { tty: command.terminal.is_some(), ..StartExecOptions::default() };
    let started = engine.api.within(CHANGE, process.client(engine, mark)?.start_exec(&exec, Some(options))).await;
    if let Err(Failure::Unknown(_)) = started {
        // The program may have started all the same.
        run_helper(&engine.api, &helper_name(mark), helper, None).await.ok();
    }
    match started? {
        StartExecResults::Attached { output, input } => Ok((process, AttachContainerResults { output, input })),
        StartExecResults::Detached => Err(Failure::Unknown("the Docker engine gave the program no streams".into())),
    }
}

fn terminal_variable(command: &Command) -> Option<String> {
    command.terminal.as_ref().map(|terminal| format!("TERM={}", terminal.name))
}

impl Process {
    /// The client that starts it. The keeper gets a copy of its connection.
    fn client(&self, engine: &Shared, mark: &str) -> Result<Docker, Failure> {
        let holder = engine.holder.get().cloned().unwrap_or_default();
        let process = self.clone();
        let mark = mark.to_owned();
        engine.api.docker_with(move |connection| holder.hold(&mark, &process, connection))
    }

    async fn follow_size(&self, engine: &Shared, mut sizes: watch::Receiver<Size>) -> Option<!> {
        let docker = engine.api.docker();
        loop {
            sizes.changed().await.ok()?;
            let Size { rows, columns } = *sizes.borrow_and_update();
            let resize = async {
                match self {
                    Self::Beside { exec, .. } => {
                        docker.resize_exec(exec, ResizeExecOptions { height: rows, width: columns }).await
                    }
                    Self::First { container } => {
                        let size = ResizeContainerTTYOptionsBuilder::new().h(rows.into()).w(columns.into());
                        docker.resize_container_tty(container, size.build()).await
                    }
                }
            };
            engine.api.within(QUERY_TIMEOUT, resize).await.ok();
        }
    }
}

/// How the marks of all commands begin that one agent runs in the container with that id.
pub(super) fn marks_of(id: &str) -> String {
    format!("{id}/")
}

/// Ends the processes of that session and with that mark. The session's leader may have the rest of the mark.
pub(super) async fn hang_up(
    engine: &Shared,
    container: &str,
    mark: &str,
    session: Option<i64>,
) -> Result<(), EngineError> {
    let _turn = engine.hang_ups.acquire().await;
    Ok(run_helper(&engine.api, &new_helper_name(), helper_for(engine, container, mark).await?, session).await?)
}

async fn helper_for(engine: &Shared, container: &str, mark: &str) -> Result<ContainerCreateBody, EngineError> {
    let command = [HANG_UP_COMMAND, container, mark].map(str::to_owned).into();
    Ok(spec::signaller_body(cluster_labels(&engine.config.cluster), engine.images.of_this_program().await?, command))
}
