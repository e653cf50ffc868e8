//! `exec`: the caller's end of [`embermesh_http::exec`].

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::time::Duration;
use std::{env, thread};

use bytes::Bytes;
use embermesh_http::Stream;
use embermesh_http::exec::{Command, Frame, MOST_FRAME_BYTES, PING_EVERY, PROTOCOL, SILENCE, Size, Terminal, WINDOW};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{interval, timeout};

use super::{CommandError, Exit};
use crate::commands::cli::exec::ExecArgs;
use crate::commands::client::{Client, encoded};
use crate::commands::output::stdio;

/// The longest that a container may take to start.
const START: Duration = Duration::from_hours(1);
/// The exit status of a program whose reader has gone, as in `… | head`.
const BROKEN_PIPE: u8 = 128 + 13;
const TERMINATED: u8 = 128 + 15;

pub(super) async fn run(client: &Client, args: ExecArgs) -> Result<Exit, CommandError> {
    let ExecArgs { name, fresh, container, words } = args;
    let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    let terminal =
        has_terminal.then(|| Terminal { name: env::var("TERM").unwrap_or_else(|_| "xterm".to_owned()), size: size() });
    let json = serde_json::to_vec(&Command { words, terminal, member: None })
        .map_err(|error| CommandError::Input(error.to_string()))?;
    let mut path =
        format!("/mesh/v1/namespaces/{}/exec?service={}&fresh={fresh}", encoded(&name.namespace), encoded(&name.name));
    path.extend(container.map(|id| format!("&container={}", encoded(&id.to_string()))));
    // Finds a node that is up, since the command itself must not be sent twice.
    client.get("/livez").await?;
    let connection = client.current().upgrade(&path, PROTOCOL, json.into(), START).await?;

    // Only a terminal has to be restored. Otherwise the signal ends this process at once: it may also end the writer of the
    // input, which must not pass for the input's end.
    let terminations =
        has_terminal.then(|| signal(SignalKind::terminate())).transpose().map_err(CommandError::Output)?;
    let _raw = has_terminal.then(RawMode::enter).transpose().map_err(CommandError::Output)?;
    let status = tokio::select! {
        status = converse(connection, has_terminal) => status,
        Some(()) = async { terminations?.recv().await } => Ok(TERMINATED),
    };
    match status {
        Ok(status) => Ok(Exit::Program(status)),
        Err(Broken::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(Exit::Program(BROKEN_PIPE)),
        Err(Broken::Output(error)) => Err(CommandError::Output(error)),
        Err(Broken::Input(error)) => {
            Err(CommandError::Input(format!("the program was cut off, since standard input can't be read: {error}")))
        }
        Err(Broken::Connection) => Err(CommandError::Unavailable(format!(
            "the program was cut off: its container has ended, a node was stopped or lost, or the key was revoked; see \
             `embermesh action logs {}`",
            name.name
        ))),
    }
}

enum Broken {
    Connection,
    Input(io::Error),
    Output(io::Error),
}

async fn converse(connection: impl Stream, has_terminal: bool) -> Result<u8, Broken> {
    let (reader, writer) = tokio::io::split(connection);
    let window = Semaphore::new(WINDOW);
    let (printer, outcome) = spawn_printer();
    tokio::select! {
        () = receive(reader, printer, &window) => {}
        // What has arrived before a failed write may hold the exit status.
        Ok(unreadable) = send(writer, &window, has_terminal) => return Err(Broken::Input(unreadable)),
    }
    outcome.await.unwrap_or(Err(Broken::Connection))
}

/// Returns when nothing more is to be printed.
async fn receive(mut reader: impl AsyncRead + Unpin, printer: mpsc::Sender<Frame>, window: &Semaphore) {
    loop {
        let frame = tokio::select! {
            frame = timeout(SILENCE, Frame::read(&mut reader)) => frame,
            () = printer.closed() => return,
        };
        match frame {
            Ok(Ok(Frame::Taken)) => window.add_permits(1),
            Ok(Ok(Frame::Ping)) => {}
            Ok(Ok(frame)) => drop(printer.send(frame).await),
            Ok(Err(_)) | Err(_) => return,
        }
    }
}

/// Returns why the input can't be read, and fails if the connection does.
async fn send(mut writer: impl AsyncWrite + Unpin, window: &Semaphore, has_terminal: bool) -> io::Result<io::Error> {
    let mut inputs = spawn_reader();
    let mut resizes = signal(SignalKind::window_change())?;
    let mut pings = interval(PING_EVERY);
    // The size may have changed while the container started.
    if has_terminal {
        Frame::Resize(size()).write(&mut writer).await?;
    }
    loop {
        let input = async {
            let place = window.acquire().await.ok()?;
            let input = inputs.recv().await?;
            place.forget();
            Some(input)
        };
        let frame = tokio::select! {
            Some(input) = input => match input {
                Ok(frame) => frame,
                Err(unreadable) => return Ok(unreadable),
            },
            Some(()) = resizes.recv(), if has_terminal => Frame::Resize(size()),
            _ = pings.tick() => Frame::Ping,
        };
        frame.write(&mut writer).await?;
    }
}

/// A thread of its own, since a read of the standard input can't be cancelled, and would keep the runtime from ending.
fn spawn_reader() -> mpsc::Receiver<io::Result<Frame>> {
    let (inputs, receiver) = mpsc::channel(1);
    thread::spawn(move || {
        let mut buffer = vec![0; MOST_FRAME_BYTES];
        loop {
            let input = match stdio::stdin().read(&mut buffer) {
                Ok(bytes @ 1..) => Frame::Input(Bytes::copy_from_slice(&buffer[..bytes])),
                last => return inputs.blocking_send(last.map(|_| Frame::InputEnd)).ok(),
            };
            inputs.blocking_send(Ok(input)).ok()?;
        }
    });
    receiver
}

/// A thread of its own, so that the pings go on while a reader is slow.
fn spawn_printer() -> (mpsc::Sender<Frame>, oneshot::Receiver<Result<u8, Broken>>) {
    let (printer, frames) = mpsc::channel(WINDOW);
    let (done, outcome) = oneshot::channel();
    thread::spawn(|| done.send(print(frames)).ok());
    (printer, outcome)
}

fn print(mut frames: mpsc::Receiver<Frame>) -> Result<u8, Broken> {
    loop {
        match frames.blocking_recv() {
            Some(Frame::Stdout(bytes)) => stdio::stdout().write_all(&bytes).map_err(Broken::Output)?,
            Some(Frame::Stderr(bytes)) => drop(stdio::stderr().write_all(&bytes)),
            Some(Frame::Exit(status)) => return Ok(status),
            _ => return Err(Broken::Connection),
        }
    }
}

fn size() -> Size {
    tcgetwinsize(io::stdout()).map(|size| Size { rows: size.ws_row, columns: size.ws_col }).unwrap_or_default()
}

/// While it lives, each key goes to the program, Ctrl-C too.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> io::Result<Self> {
        let usual = tcgetattr(io::stdin())?;
        let mut raw = usual.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(usual))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}
