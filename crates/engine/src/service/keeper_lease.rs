//! The time until which a single service's container may run. Its keeper freezes it then, whatever the agent is doing.
//!
//! The lease is a timer of the kernel, of which the keeper has a descriptor. So a renewal is one system call, and wakes no process.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::clock_gettime;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::Instant;

/// The agent's end. It is over until it is set.
#[derive(Debug, Default)]
pub struct KeeperLease {
    term: watch::Sender<Term>,
    /// Only a real engine asks for one.
    timer: Mutex<Option<TimerFd>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Term {
    until: Option<Instant>,
    /// When the last gap ended.
    since: Option<Instant>,
}

/// The keeper's end.
#[derive(Debug)]
pub(crate) struct Expiry(AsyncFd<OwnedFd>);

impl KeeperLease {
    /// `None` ends the lease now. A later call may begin it anew.
    pub fn set(&self, until: Option<Instant>) {
        let timer = self.timer.lock();
        let now = Instant::now();
        let until = until.filter(|until| now < *until);
        let last = *self.term.borrow();
        if until == last.until {
            return;
        }
        let had_ended = last.until.is_none_or(|until| until <= now);
        let begins = had_ended && until.is_some();
        let since = if begins { Some(now) } else { last.since };
        let term = Term { until, since };
        if let Some(Err(error)) = timer.as_ref().map(|timer| arm(timer, until)) {
            tracing::error!(%error, "the lease of a container's keeper can't be set");
        }
        self.term.send_if_modified(|kept| {
            *kept = term;
            begins || until.is_none()
        });
    }

    /// `None` if it is over, or has not begun.
    pub fn until(&self) -> Option<Instant> {
        self.term.borrow().until.filter(|until| Instant::now() < *until)
    }

    pub fn is_valid(&self) -> bool {
        self.until().is_some()
    }

    /// Whether the container has been free to run from that moment until now.
    pub fn is_valid_since(&self, moment: Instant) -> bool {
        self.is_valid() && self.term.borrow().since.is_some_and(|since| since <= moment)
    }

    pub async fn valid(&self) {
        let mut term = self.term.subscribe();
        while !self.is_valid() && term.changed().await.is_ok() {}
    }

    /// Calls `follow` whenever the agent has ended the lease, or has begun it anew. Never returns.
    pub(crate) async fn on_each_turn<F: Future<Output = ()>>(&self, follow: impl Fn() -> F) {
        let mut term = self.term.subscribe();
        while term.changed().await.is_ok() {
            follow().await;
        }
    }

    /// The descriptor for an [`Expiry`].
    pub(crate) fn share(&self) -> io::Result<OwnedFd> {
        let mut timer = self.timer.lock();
        let new = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        arm(&new, self.until())?;
        timer.insert(new).as_fd().try_clone_to_owned()
    }
}

/// The kernel gets a moment, and no duration, since this process may be stopped before the call.
fn arm(timer: &TimerFd, until: Option<Instant>) -> nix::Result<()> {
    let kernel_now = Duration::from(clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC)?);
    let left = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()));
    timer.set(Expiration::OneShot((kernel_now + left).into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
}

impl Expiry {
    #[allow(deprecated, reason = "the descriptor must not change, and that of an `OwnedFd` never does")]
    pub(crate) fn new(timer: OwnedFd) -> io::Result<Self> {
        AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
    }

    /// Nobody reads the timer, so it stays readable from its end until the agent sets it anew.
    pub(crate) fn is_over(&self) -> bool {
        poll(&mut [PollFd::new(self.0.get_ref().as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO).is_ok_and(|n| n > 0)
    }

    pub(crate) async fn over(&self) {
        while !self.is_over()
            && let Ok(mut ready) = self.0.readable().await
        {
            ready.clear_ready();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_keeper_sees_a_lease_end_by_itself_and_begin_anew() {
        let lease = KeeperLease::default();
        let expiry = Expiry::new(lease.share().unwrap()).unwrap();
        timeout(LONG, expiry.over()).await.unwrap();

        lease.set(Some(Instant::now() + Duration::from_millis(50)));
        timeout(LONG, expiry.over()).await.unwrap();
        assert!(!lease.is_valid());

        let before = Instant::now();
        lease.set(Some(before + LONG));
        assert!(lease.is_valid() && !expiry.is_over() && !lease.is_valid_since(before - Duration::from_millis(1)));
        lease.set(None);
        timeout(LONG, expiry.over()).await.unwrap();
    }
}
