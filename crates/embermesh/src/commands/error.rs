//! Exit codes, errors and hints of the commands.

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

#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A client error with a command-specific hint.
    #[error("{0}")]
    Hinted(ClientError, String),
    #[error("{0}")]
    Usage(String),
    /// A conflict with existing state.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Unavailable(String),
    /// A file or input that can't be used.
    #[error("{0}")]
    Input(String),
    #[error("standard output can't be written: {0}")]
    Output(#[from] io::Error),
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
