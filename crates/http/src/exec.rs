//! The protocol between `embermesh exec` and a program in a container. The nodes between them only pass its bytes on.
//!
//! A `POST` with a [`Command`] as JSON upgrades a connection. Each [`Frame`] is then a byte for its kind, four for its length, and
//! its content.
//!
//! ```text
//! caller                                   the container's end
//!     Input, InputEnd, Resize, Ping  ───►
//!                                    ◄───  Stdout, Stderr, Taken, Ping, and at last Exit
//!     closes                         ───►  closes, once no process of an unfinished command is left
//! ```
//!
//! At most [`WINDOW`] `Input`s lack their `Taken`. So the container's end never stops reading, and notices at once if its
//! caller has gone.

use std::future::pending;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::Stream;
use crate::wire::malformed;

/// The value of `Upgrade`.
pub const PROTOCOL: &str = "embermesh-exec";
/// Each process of a command inherits this variable, with a value that no other command has.
pub const MARK_VARIABLE: &str = "__EMBERMESH_EXEC";
/// The subcommand that ends the processes of a command from outside its container.
pub const HANG_UP_COMMAND: &str = "__hang-up";
pub const MOST_FRAME_BYTES: usize = 64 << 10;
pub const WINDOW: usize = 16;
pub const PING_EVERY: Duration = Duration::from_secs(5);
/// The container's end answers each ping. An end that is silent for so long has vanished.
pub const SILENCE: Duration = Duration::from_secs(60);
/// Between SIGHUP and SIGKILL, for the processes of a command whose caller has gone.
pub const HANG_UP_GRACE: Duration = Duration::from_secs(2);
const SHELL: [&str; 3] = ["/bin/sh", "-c", "command -v bash > /dev/null && exec bash; exec /bin/sh"];

/// The exit status of a program that can't be run, as in shells.
pub const NOT_RUNNABLE: u8 = 126;
pub const NOT_FOUND: u8 = 127;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Command {
    /// The program and its arguments. Empty for a shell.
    pub words: Vec<String>,
    pub terminal: Option<Terminal>,
    /// In a stack. The node takes it from the service's name, and by default it is the front.
    #[serde(skip)]
    pub member: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Terminal {
    /// `$TERM`.
    pub name: String,
    pub size: Size,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Size {
    pub rows: u16,
    pub columns: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    Input(Bytes),
    InputEnd,
    Resize(Size),
    Ping,
    Stdout(Bytes),
    Stderr(Bytes),
    /// The program has been given an `Input`.
    Taken,
    /// For a signal, the status is 128 and its number.
    Exit(u8),
}

/// Where a program's output goes. Sending waits for a slow caller.
#[derive(Debug)]
pub struct Output(mpsc::Sender<Frame>);

impl Command {
    /// Never empty.
    pub fn program_and_arguments(&self) -> Vec<String> {
        if self.words.is_empty() { SHELL.map(str::to_owned).into() } else { self.words.clone() }
    }
}

impl Frame {
    /// Must not be cancelled and repeated.
    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut head = [0; 5];
        from.read_exact(&mut head).await?;
        let [kind, length @ ..] = head;
        let length = u32::from_be_bytes(length) as usize;
        if length > MOST_FRAME_BYTES {
            return Err(malformed(format!("a frame has {length} bytes, and the limit is {MOST_FRAME_BYTES}")));
        }
        let mut content = vec![0; length];
        from.read_exact(&mut content).await?;
        Ok(match (kind, &content[..]) {
            (b'i', _) => Self::Input(content.into()),
            (b'.', []) => Self::InputEnd,
            (b'r', &[a, b, c, d]) => {
                Self::Resize(Size { rows: u16::from_be_bytes([a, b]), columns: u16::from_be_bytes([c, d]) })
            }
            (b'p', []) => Self::Ping,
            (b'o', _) => Self::Stdout(content.into()),
            (b'e', _) => Self::Stderr(content.into()),
            (b't', []) => Self::Taken,
            (b'x', &[status]) => Self::Exit(status),
            _ => return Err(malformed(format!("no frame is of kind {kind} and has {length} bytes"))),
        })
    }

    pub async fn write(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, content): (u8, &[u8]) = match self {
            Self::Input(bytes) => (b'i', bytes),
            Self::InputEnd => (b'.', &[]),
            Self::Resize(size) => (b'r', &[size.rows.to_be_bytes(), size.columns.to_be_bytes()].concat()),
            Self::Ping => (b'p', &[]),
            Self::Stdout(bytes) => (b'o', bytes),
            Self::Stderr(bytes) => (b'e', bytes),
            Self::Taken => (b't', &[]),
            Self::Exit(status) => (b'x', &[*status]),
        };
        let frame = [&[kind][..], &(content.len() as u32).to_be_bytes(), content].concat();
        to.write_all(&frame).await?;
        to.flush().await
    }
}

impl Output {
    /// `stream` is `Frame::Stdout` or `Frame::Stderr`.
    pub async fn send(&self, stream: fn(Bytes) -> Frame, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(MOST_FRAME_BYTES));
            self.0.send(stream(piece)).await.ok();
        }
    }

    /// Tells the caller what the mesh has to say.
    pub async fn remark(&self, text: &str) {
        self.send(Frame::Stderr, format!("embermesh: {text}\n").into()).await;
    }
}

/// Is the container's end, until the caller closes or vanishes. Returns whether the program had ended by then.
///
/// `run` passes on what the program prints, follows the terminal's size, and returns the exit status.
///
/// `input` is taken and closed only at the end of the caller's input. If it is left, it has to stay open until the program has
/// been ended, which would otherwise take a part of its input for the whole.
pub async fn attend<F: Future<Output = u8>>(
    connection: &mut impl Stream,
    input: &mut Option<impl AsyncWrite + Unpin>,
    run: impl FnOnce(Output, watch::Receiver<Size>) -> F,
) -> bool {
    let (mut reader, mut writer) = tokio::io::split(connection);
    let (answers, mut unsent) = mpsc::channel(1);
    let (inputs, untaken) = mpsc::channel(WINDOW + 1);
    let (size, sizes) = watch::channel(Size::default());
    let mut has_ended = false;
    let work = async {
        let status = run(Output(answers.clone()), sizes).await;
        has_ended = true;
        answers.send(Frame::Exit(status)).await.ok();
        // Closing now could lose the output that a slow caller has not read yet.
        pending().await
    };
    let answer = async {
        while let Some(frame) = unsent.recv().await
            && frame.write(&mut writer).await.is_ok()
        {}
    };
    tokio::select! {
        () = work => {}
        () = answer => {}
        _ = listen(&mut reader, inputs, size, &answers) => {}
        never = feed(input, untaken, &answers) => match never {},
    }
    has_ended
}

/// Answers a command whose program could not be started.
pub async fn refuse(connection: &mut impl Stream, status: u8, why: &str) {
    let run = |output: Output, _| async move {
        output.remark(why).await;
        status
    };
    attend(connection, &mut Some(tokio::io::sink()), run).await;
}

/// Returns when the caller has gone, or has broken the protocol.
async fn listen(
    reader: &mut (impl AsyncRead + Unpin),
    inputs: mpsc::Sender<Frame>,
    size: watch::Sender<Size>,
    answers: &mpsc::Sender<Frame>,
) -> Option<!> {
    loop {
        match timeout(SILENCE, Frame::read(reader)).await.ok()?.ok()? {
            frame @ (Frame::Input(_) | Frame::InputEnd) => inputs.try_send(frame).ok()?,
            Frame::Resize(new) => _ = size.send_replace(new),
            // If the queue is full, the caller hears something else.
            Frame::Ping => _ = answers.try_send(Frame::Ping),
            _ => return None,
        }
    }
}

/// A program that has closed its input takes no more, so its caller stops sending.
async fn feed(
    input: &mut Option<impl AsyncWrite + Unpin>,
    mut untaken: mpsc::Receiver<Frame>,
    answers: &mpsc::Sender<Frame>,
) -> ! {
    while let Some(Frame::Input(bytes)) = untaken.recv().await
        && let Some(input) = input.as_mut()
        && input.write_all(&bytes).await.and(input.flush().await).is_ok()
    {
        answers.send(Frame::Taken).await.ok();
    }
    if let Some(mut input) = input.take() {
        input.shutdown().await.ok();
    }
    pending().await
}
