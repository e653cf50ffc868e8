//! Runs a command of `embermesh exec`. As the proxy's child, it has all the limits and the confinement of its container.

use std::io::{self, ErrorKind};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::pin::pin;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use embermesh_http::Stream;
use embermesh_http::exec::{
    self, Frame, MARK_VARIABLE, MOST_FRAME_BYTES, NOT_FOUND, NOT_RUNNABLE, Output, Size, Terminal,
};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::Pid;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::time::timeout;

use super::child::{Child, Children};
use super::{diagnose, hang_up, left_behind};

/// A process that the program has left behind may keep its output open. After the program's end, that is read for so long,
/// or for so many bytes, which is more than a pipe holds.
const LAST_OUTPUT: Duration = Duration::from_millis(500);
const LAST_BYTES: usize = 2 << 20;

/// The proxy's ends of a program's streams. With a terminal, all are its master.
struct Ends {
    input: pipe::Sender,
    stdout: pipe::Receiver,
    stderr: Option<pipe::Receiver>,
    terminal: Option<OwnedFd>,
}

/// If the proxy ends before a command, this kills the command's processes before it closes their input.
struct Running {
    input: Option<pipe::Sender>,
    mark: String,
    /// `None` once the command is over.
    session: Option<Pid>,
}

/// Returns when the caller has gone, and no process of an unfinished command is left.
pub(super) async fn run(
    children: Arc<Children>,
    mut program: process::Command,
    terminal: Option<Terminal>,
    mut connection: Box<dyn Stream>,
) {
    static COMMANDS: AtomicU64 = AtomicU64::new(0);
    let mark = format!("{:016x}", COMMANDS.fetch_add(1, Ordering::Relaxed));
    let name = program.get_program().to_string_lossy().into_owned();
    let folder = program.get_current_dir().map(Path::to_owned).unwrap_or_default();
    program.env(MARK_VARIABLE, &mark);
    let ends = match &terminal {
        Some(terminal) => give_terminal(&mut program, terminal),
        None => give_pipes(&mut program),
    };
    let ends = match ends {
        Ok(ends) => ends,
        Err(error) => {
            let why = format!("`{name}` gets no terminal or pipe: {error}");
            return exec::refuse(&mut connection, NOT_RUNNABLE, &why).await;
        }
    };
    give_session(&mut program, terminal.is_some());
    let child = match children.spawn_beside(program) {
        Ok(child) => child,
        Err(error) => {
            let (status, why) = why_not_started(&name, &folder, &error);
            return exec::refuse(&mut connection, status, &why).await;
        }
    };
    let Ends { input, stdout, stderr, terminal } = ends;
    let child = &child;
    let follow = |output, sizes| async move {
        let printed = async {
            tokio::join!(
                pass_on(Some(stdout), Frame::Stdout, child, &output),
                pass_on(stderr, Frame::Stderr, child, &output)
            );
            child.status().await
        };
        tokio::select! {
            status = printed => status,
            Some(never) = follow_size(terminal.as_ref(), sizes) => match never {},
        }
    };
    let session = child.pid();
    let mut running = Running { input: Some(input), mark: mark.clone(), session: Some(session) };
    if !exec::attend(&mut connection, &mut running.input, follow).await {
        let end = move || hang_up::hang_up(left_behind::descendants, &mark, Some(session));
        tokio::task::spawn_blocking(end).await.ok();
    }
    running.session = None;
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.session.is_some() {
            hang_up::kill_now(left_behind::descendants, &self.mark, self.session);
        }
    }
}

fn why_not_started(name: &str, folder: &Path, error: &io::Error) -> (u8, String) {
    let file = folder.join(name);
    match error.kind() {
        ErrorKind::NotFound if name.contains('/') && file.exists() => {
            let why = diagnose::why_not_started(&file).unwrap_or_else(|| "its interpreter is missing".to_owned());
            (NOT_RUNNABLE, format!("`{name}` can't be run: {why}"))
        }
        ErrorKind::NotFound if name.contains('/') => (NOT_FOUND, format!("the container has no file `{name}`")),
        ErrorKind::NotFound if file.is_file() => {
            (NOT_FOUND, format!("`{name}` is not on the container's PATH: write `./{name}`"))
        }
        ErrorKind::NotFound if name.contains(' ') => {
            (NOT_FOUND, format!("`{name}` is no program: leave the quotes out, or put `sh -c` before them"))
        }
        ErrorKind::NotFound => (NOT_FOUND, format!("`{name}` is not on the container's PATH")),
        ErrorKind::PermissionDenied => {
            (NOT_RUNNABLE, format!("`{name}` is not executable: put its interpreter before it, as in `sh {name}`"))
        }
        _ => (NOT_RUNNABLE, format!("`{name}` can't be run: {error}")),
    }
}

fn give_pipes(program: &mut process::Command) -> io::Result<Ends> {
    let (stdin, input) = io::pipe()?;
    let (stdout, its_stdout) = io::pipe()?;
    let (stderr, its_stderr) = io::pipe()?;
    program.stdin(stdin).stdout(its_stdout).stderr(its_stderr);
    Ok(Ends {
        input: pipe::Sender::from_owned_fd(input.into())?,
        stdout: pipe::Receiver::from_owned_fd(stdout.into())?,
        stderr: Some(pipe::Receiver::from_owned_fd(stderr.into())?),
        terminal: None,
    })
}

fn give_terminal(program: &mut process::Command, terminal: &Terminal) -> io::Result<Ends> {
    let master = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    pty::unlockpt(&master)?;
    let path = pty::ptsname(&master, Vec::new())?;
    let slave = rustix::fs::open(path, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
    set_size(&master, terminal.size);
    rustix::io::ioctl_fionbio(&master, true)?;
    program.env("TERM", &terminal.name).stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
    Ok(Ends {
        input: pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?,
        stdout: pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?)?,
        stderr: None,
        terminal: Some(master),
    })
}

/// An agent that was started by `nohup`, or in the background, ignores signals that the program has to get.
#[allow(unsafe_code, reason = "only a hook between fork and exec can do this")]
fn give_session(program: &mut process::Command, has_terminal: bool) {
    let prepare = move || {
        rustix::process::setsid()?;
        if has_terminal {
            // SAFETY: the program's stdin has been set, and stays open.
            rustix::process::ioctl_tiocsctty(unsafe { BorrowedFd::borrow_raw(0) })?;
        }
        for ignored in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
            // SAFETY: this installs no handler.
            unsafe { signal(ignored, SigHandler::SigDfl) }?;
        }
        Ok(())
    };
    // SAFETY: the hook makes only system calls, and allocates nothing.
    unsafe { program.pre_exec(prepare) };
}

async fn pass_on(stream: Option<pipe::Receiver>, kind: fn(Bytes) -> Frame, child: &Child, output: &Output) {
    let Some(mut stream) = stream else { return };
    let mut late = pin!(async {
        child.status().await;
        tokio::time::sleep(LAST_OUTPUT).await;
    });
    let mut bytes_left = None;
    while bytes_left != Some(0) {
        let mut piece = BytesMut::with_capacity(MOST_FRAME_BYTES);
        let read = match bytes_left {
            // What is already there passes, however slow the caller is.
            Some(_) => timeout(Duration::ZERO, stream.read_buf(&mut piece)).await.unwrap_or(Ok(0)),
            None => tokio::select! {
                biased;
                () = &mut late => {
                    bytes_left = Some(LAST_BYTES);
                    continue;
                }
                read = stream.read_buf(&mut piece) => read,
            },
        };
        // A terminal's end is an error.
        let Ok(bytes @ 1..) = read else { return };
        bytes_left = bytes_left.map(|left: usize| left.saturating_sub(bytes));
        output.send(kind, piece.freeze()).await;
    }
}

async fn follow_size(terminal: Option<&OwnedFd>, mut sizes: watch::Receiver<Size>) -> Option<!> {
    loop {
        sizes.changed().await.ok()?;
        set_size(terminal?, *sizes.borrow_and_update());
    }
}

fn set_size(terminal: &OwnedFd, Size { rows, columns }: Size) {
    tcsetwinsize(terminal, Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).ok();
}
