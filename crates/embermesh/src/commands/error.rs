//! Exit codes, errors and hints of the commands.

use std::fmt;
use std::io;
use std::process::ExitCode;

use hyper::StatusCode;

use crate::commands::client::ClientError;
use crate::commands::output::Output;

/// The exit codes that scripts rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok,
    Failure,
    Usage,
    NotFound,
    /// Vetoed, or in conflict with existing state.
    Conflict,
    /// Unavailable or timed out.
    Unavailable,
    NotAuthorised,
    /// That of a program in a container.
    Program(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Ok => 0,
            Exit::Failure => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::Conflict => 4,
            Exit::Unavailable => 5,
            Exit::NotAuthorised => 6,
            Exit::Program(status) => status,
        })
    }
}

#[derive(Debug)]
pub(crate) enum CommandError {
    Client(ClientError),
    /// A client error with a command-specific hint.
    Hinted(ClientError, String),
    Usage(String),
    /// A conflict with existing state.
    Conflict(String),
    Unavailable(String),
    /// A file or input that can't be used.
    Input(String),
    /// Standard output can't be written.
    Output(io::Error),
}

impl CommandError {
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Client(e) | Self::Hinted(e, _) => e.exit(),
            Self::Usage(_) => Exit::Usage,
            Self::Conflict(_) => Exit::Conflict,
            Self::Unavailable(_) => Exit::Unavailable,
            Self::Input(_) => Exit::Failure,
            // The reader closed the pipe, as in `… | head -1`.
            Self::Output(e) if e.kind() == io::ErrorKind::BrokenPipe => Exit::Ok,
            Self::Output(_) => Exit::Failure,
        }
    }

    /// Prints the error on standard error. A broken pipe is not reported.
    pub(crate) fn report(&self, output: &mut Output<'_>) {
        if self.exit() == Exit::Ok {
            return;
        }
        output.remark(&format!("error: {self}"));
        let (code, hint) = match self {
            Self::Client(e) => (e.code(), e.hint()),
            Self::Hinted(e, hint) => (e.code(), Some(hint.clone())),
            _ => (None, None),
        };
        if let Some(code) = code {
            output.remark(&format!("code: {code}"));
        }
        if let Some(hint) = hint {
            output.remark(&format!("hint: {hint}"));
        }
    }
}

/// Attaches a hint to an error that has the given HTTP status.
pub(crate) trait HintOn<T> {
    fn hint_on(self, status: StatusCode, hint: impl FnOnce() -> String) -> Result<T, CommandError>;
}

impl<T, E: Into<CommandError>> HintOn<T> for Result<T, E> {
    fn hint_on(self, status: StatusCode, hint: impl FnOnce() -> String) -> Result<T, CommandError> {
        self.map_err(|e| match e.into() {
            CommandError::Client(e) if e.status() == Some(status) => CommandError::Hinted(e, hint()),
            other => other,
        })
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(e) | Self::Hinted(e, _) => e.fmt(f),
            Self::Usage(message) | Self::Conflict(message) | Self::Unavailable(message) | Self::Input(message) => {
                f.write_str(message)
            }
            Self::Output(e) => write!(f, "standard output can't be written: {e}"),
        }
    }
}

impl std::error::Error for CommandError {}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}
