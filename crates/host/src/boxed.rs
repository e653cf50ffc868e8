//! Boxes a future without copying it.

use std::pin::Pin;

/// `Box::pin` builds a future on the stack and then copies all its kilobytes, although only its arguments are set yet.
/// When the memory is there first, the compiler writes just these.
#[inline(always)]
pub fn boxed<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
