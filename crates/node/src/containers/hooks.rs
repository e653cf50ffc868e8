//! The commands that a service's start runs in its container: a release command, and a TCP service's `--ready`.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use embermesh_core::input::StartFailure;
use embermesh_engine::Engine;
use embermesh_engine::logs::{LineParser, LogSink, Prefixed, Stream};
use embermesh_engine::service::NOT_READY;
use embermesh_http::exec::{Command, Frame, PING_EVERY};
use embermesh_types::service::{RELEASE_PREFIX, Service};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::LocalContainer;
use super::local_data::{SEARCH_TIMEOUT, shown};
use super::start::Failure;

/// Within these bounds, the pause between two tries is a tenth of the time that they have taken.
const LEAST_PAUSE: Duration = Duration::from_millis(20);
const MOST_PAUSE: Duration = Duration::from_secs(1);
/// How long a start is silent about a command that fails.
const SILENCE: Duration = Duration::from_secs(3);
/// The times of files lag behind the clock by up to a tick of the kernel, which is at most half of this.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(20);

/// Runs commands in one container while it starts.
pub(super) struct StartCommands<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) local: &'a LocalContainer,
    pub(super) logs: &'a Arc<dyn LogSink>,
}

pub(super) fn command_of(service: &Service, line: &str) -> Command {
    Command { words: service.words_of(line), terminal: None, member: None }
}

impl StartCommands<'_> {
    /// The container has been started for that command.
    pub(super) async fn release(&self, command: &Command) -> Result<(), Failure> {
        let Self { local, logs, .. } = *self;
        let patience = local.entry.service().and_then(|service| service.release_patience_ms());
        let patience = Duration::from_millis(patience.unwrap_or_default());
        let prefixed = Prefixed { prefix: RELEASE_PREFIX.to_owned(), sink: logs.clone() };
        let began = SystemTime::now();
        sleep(FILE_CLOCK_LAG).await;
        let how = tokio::select! {
            status = self.run_to_end(command, Some(&prefixed)) => match status {
                Ok(0) => {
                    self.warn_of_lost_files(began, &prefixed).await;
                    return Ok(());
                }
                Ok(status) => format!("ended with status {status}"),
                Err(error) => format!("was cut off: {}", local.end.get().cloned().unwrap_or(error.to_string())),
            },
            () = sleep(patience) => format!("did not end within {patience:?}; --release-timeout allows more"),
        };
        Err((StartFailure::Init, format!("Its release command {how}")))
    }

    pub(super) async fn await_ready(&self, deadline: Instant) -> Result<(), Failure> {
        let Self { local, logs, .. } = *self;
        let Some((service, line)) = local.entry.service().and_then(|it| Some((it, it.ready_command()?))) else {
            return Ok(());
        };
        let (command, began) = (command_of(service, line), Instant::now());
        let (mut obstacle, mut told) = ("its --ready command has not ended".to_owned(), String::new());
        let tries = async {
            loop {
                obstacle = match self.run_to_end(&command, None).await {
                    Ok(0) => return,
                    Ok(status) => format!("its --ready command ends with status {status}"),
                    Err(error) => format!("its --ready command can't be run: {error}"),
                };
                if told != obstacle && began.elapsed() >= SILENCE {
                    logs.line(Stream::Stderr, None, &format!("{NOT_READY}{obstacle}"));
                    told.clone_from(&obstacle);
                }
                sleep((began.elapsed() / 10).clamp(LEAST_PAUSE, MOST_PAUSE)).await;
            }
        };
        let why = tokio::select! {
            biased;
            cause = local.end.wait() => format!("the container ended: {cause}"),
            ready = timeout_at(deadline, tries) => match ready {
                Ok(()) => return Ok(()),
                Err(_) => "the program was not ready within its --start-timeout".to_owned(),
            },
        };
        Err((StartFailure::Init, format!("Initialization has failed: {why}: {obstacle}")))
    }

    /// The server starts in another container, so it gets nothing of what the release command has written outside the volume.
    async fn warn_of_lost_files(&self, since: SystemTime, logs: &dyn LogSink) {
        let Some(files) = self.engine.files() else { return };
        let Ok(Ok(paths)) = timeout(SEARCH_TIMEOUT, files.written_since(&self.local.id, since)).await else { return };
        if paths.is_empty() {
            return;
        }
        let paths = shown(&Vec::from_iter(paths.iter().map(|path| path.display().to_string())));
        let text = format!(
            "embermesh: warning: the server does not get {paths}, which the release command has written outside a volume: \
             make such files before `deploy`, or at the beginning of --run, or write them to a --volume"
        );
        logs.line(Stream::Stderr, None, &text);
    }

    /// Returns the exit status. The command gets no input.
    async fn run_to_end(&self, command: &Command, logs: Option<&dyn LogSink>) -> io::Result<u8> {
        let engine = self.engine.services().ok_or(io::ErrorKind::Unsupported)?;
        let (mut reader, mut writer) =
            tokio::io::split(engine.exec(&self.local.id, command).await.map_err(io::Error::other)?);
        let ping = async {
            Frame::InputEnd.write(&mut writer).await?;
            loop {
                sleep(PING_EVERY).await;
                Frame::Ping.write(&mut writer).await?;
            }
        };
        let [mut stdout, mut stderr] = [Stream::Stdout, Stream::Stderr].map(LineParser::new);
        let read = async {
            loop {
                match (Frame::read(&mut reader).await?, logs) {
                    (Frame::Stdout(bytes), Some(logs)) => stdout.feed(&bytes, logs),
                    (Frame::Stderr(bytes), Some(logs)) => stderr.feed(&bytes, logs),
                    (Frame::Exit(status), _) => return Ok(status),
                    _ => {}
                }
            }
        };
        let status = tokio::select! {
            status = read => status,
            // What has arrived before a failed write may hold the exit status.
            io::Result::Ok(status) = ping => Ok(status),
        };
        logs.into_iter().for_each(|logs| [&mut stdout, &mut stderr].into_iter().for_each(|lines| lines.finish(logs)));
        status
    }
}
