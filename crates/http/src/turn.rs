//! Keeps a task that moves a large body from holding up the other tasks of its thread.
//!
//! tokio ends a task's turn after a number of operations, whatever their size. Here bytes count too.

use std::task::{Context, Poll, Waker};

use tokio::task::coop::poll_proceed;

/// A task reads or writes about this much in one turn.
pub const BYTES: usize = 128 << 10;
/// tokio allows 128 operations in a turn.
const OPERATION_BYTES: usize = BYTES / 128;

/// Counts bytes against the turn of the current task. Once it is over, tokio's sockets make the task yield.
#[inline]
pub fn spend(mut bytes: usize) {
    while bytes >= OPERATION_BYTES
        && let Poll::Ready(operation) = poll_proceed(&mut Context::from_waker(Waker::noop()))
    {
        operation.made_progress();
        bytes -= OPERATION_BYTES;
    }
}

/// The start of a large body to write next, unless the turn is over. Not every stream asks tokio before it writes.
pub(crate) fn poll_piece<'b>(context: &mut Context<'_>, body: &'b [u8]) -> Poll<&'b [u8]> {
    poll_proceed(context).map(|_| &body[..body.len().min(BYTES)])
}
