//! Waits for a child process, with a timeout.

use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};
use std::{io, thread};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Blocks until the child exits. After `timeout` it kills the child, and fails with `TimedOut`.
pub fn wait_or_kill(child: &mut Child, timeout: Duration) -> io::Result<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        match child.try_wait()? {
            Some(status) => return Ok(status),
            None if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            None => return child.kill().and_then(|()| child.wait()).and(Err(io::ErrorKind::TimedOut.into())),
        }
    }
}
