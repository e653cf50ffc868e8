//! Why a supervisor could not start its container. The exit status tells a host that forbids an isolation from one that
//! is short of memory or processes: only the former may make the engine run actions unconfined.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::Signal;

pub(super) const FAILED: u8 = 125;
pub(super) const REFUSED: u8 = 126;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) status: u8,
}

impl Failure {
    /// The failure of a system call.
    pub(super) fn of(context: impl Display, error: impl Into<io::Error>) -> Self {
        let error = error.into();
        let status = match error.kind() {
            // `StorageFull` is how the kernel reports `user.max_user_namespaces`.
            ErrorKind::PermissionDenied
            | ErrorKind::Unsupported
            | ErrorKind::InvalidInput
            | ErrorKind::NotFound
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::StorageFull => REFUSED,
            _ => FAILED,
        };
        Self { message: format!("{context}: {error}"), status }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, status: FAILED }
    }
}

/// A seccomp filter may refuse a call by killing the process with SIGSYS.
pub(super) fn is_refusal(status: ExitStatus) -> bool {
    status.code() == Some(REFUSED.into()) || status.signal() == Some(Signal::SIGSYS as i32)
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn a_shortage_or_a_kill_is_no_refusal() {
        let refuses = |errno: Errno| is_refusal(ExitStatus::from_raw(i32::from(Failure::of("", errno).status) << 8));
        assert_eq!([Errno::EPERM, Errno::ENOSPC, Errno::EINVAL].map(refuses), [true; 3]);
        assert_eq!([Errno::EAGAIN, Errno::ENOMEM, Errno::EMFILE].map(refuses), [false; 3]);
        assert!(!is_refusal(ExitStatus::from_raw(Signal::SIGKILL as i32)));
    }
}
