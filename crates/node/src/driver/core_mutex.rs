//! A mutex for the core's state machines. A holder that panics may leave them half changed, so nobody may go on with them.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

#[derive(Debug)]
pub(crate) struct CoreMutex<T> {
    state: Mutex<T>,
    /// Runs if a holder panics, before the lock is released.
    on_panic: fn(),
}

pub(crate) struct Locked<'a, T> {
    state: MutexGuard<'a, T>,
    /// `None` if the thread was unwinding already.
    on_panic: Option<fn()>,
}

impl<T> CoreMutex<T> {
    pub(crate) fn new(state: T, on_panic: fn()) -> Self {
        Self { state: Mutex::new(state), on_panic }
    }

    /// A mutex for more state, after whose panic the same happens.
    pub(crate) fn sibling<U>(&self, state: U) -> CoreMutex<U> {
        CoreMutex::new(state, self.on_panic)
    }

    pub(crate) fn lock(&self) -> Locked<'_, T> {
        // The mutex is poisoned only where `on_panic` returns, as in a simulation that goes on to report the panic.
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        Locked { state, on_panic: (!thread::panicking()).then_some(self.on_panic) }
    }
}

impl<T> Deref for Locked<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T> DerefMut for Locked<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.state
    }
}

impl<T> Drop for Locked<'_, T> {
    fn drop(&mut self) {
        if let Some(on_panic) = self.on_panic.filter(|_| thread::panicking()) {
            on_panic();
        }
    }
}
