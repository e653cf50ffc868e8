//! The standard streams of a command, without buffers.
//!
//! A parent such as Node.js or `ssh` may leave a stream non-blocking. These wait all the same, and don't change the flag, which
//! the parent shares. Unlike those of `std`, they also report a stream that is not open in their direction.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{read, write};

/// Reads or writes a file as if it were blocking.
#[derive(Debug)]
pub(crate) struct Blocking<F>(F);

pub(crate) fn stdin() -> Blocking<io::Stdin> {
    Blocking(io::stdin())
}

pub(crate) fn stdout() -> Blocking<io::Stdout> {
    Blocking(io::stdout())
}

pub(crate) fn stderr() -> Blocking<io::Stderr> {
    Blocking(io::stderr())
}

impl<F: AsFd> Blocking<F> {
    fn when_ready(
        &self,
        readiness: PollFlags,
        mut transfer: impl FnMut(BorrowedFd<'_>) -> nix::Result<usize>,
    ) -> io::Result<usize> {
        let file = self.0.as_fd();
        loop {
            match transfer(file) {
                Err(Errno::EAGAIN) => {}
                Err(Errno::EINTR) => continue,
                outcome => return Ok(outcome?),
            }
            match poll(&mut [PollFd::new(file, readiness)], PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl<F: AsFd> Read for Blocking<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.when_ready(PollFlags::POLLIN, |file| read(file, buffer))
    }
}

impl<F: AsFd> Write for Blocking<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.when_ready(PollFlags::POLLOUT, |file| write(file, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::net::UnixStream;
    use std::thread;

    use super::*;

    #[test]
    fn more_than_a_buffer_holds_passes_whole_between_non_blocking_ends() {
        let (near, far) = UnixStream::pair().unwrap();
        near.set_nonblocking(true).and(far.set_nonblocking(true)).unwrap();
        let writer = thread::spawn(move || Blocking(near).write_all(&vec![7; 8 << 20]));
        assert_eq!(io::copy(&mut Blocking(far), &mut io::sink()).unwrap(), 8 << 20);
        writer.join().unwrap().unwrap();
    }

    #[test]
    fn a_file_that_is_only_open_for_writing_is_no_empty_input() {
        let (_reader, writer) = io::pipe().unwrap();
        assert!(Blocking(writer).read(&mut [0]).is_err());
    }
}
