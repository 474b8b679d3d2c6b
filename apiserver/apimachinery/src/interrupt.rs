//! Cancellation of synchronous work whose request has ended. The upstream counterpart is the `context.Context`
//! that cel-go polls during an evaluation.
//!
//! The owner of the work runs it in [`Interrupt::scope`]. Code that can run for long calls [`check`] wherever it
//! charges cost, so the functions in between need no parameter for it.
//!
//! An interrupted computation fails, and that failure says nothing about its input. Therefore:
//! - Code that tolerates failures, as under `failurePolicy: Ignore`, calls [`check`] before it acts on a result.
//! - Code whose result outlives the request runs in [`uninterrupted`].

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::ApiError;

thread_local! {
    static CURRENT: RefCell<Option<Interrupt>> = const { RefCell::new(None) };
}

/// A signal that stops the work in its scope. Clones share the signal, and it cannot be reset.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Makes [`check`] fail in every scope of this interrupt, on any thread.
    pub fn trigger(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Interrupt::trigger`] has been called.
    pub fn is_triggered(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Runs `work` with this as the current thread's interrupt, in place of that of an enclosing scope.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _restore = Restore(CURRENT.replace(Some(self.clone())));
        work()
    }
}

/// Reinstates the enclosing scope's interrupt, even after a panic, because threads are reused.
struct Restore(Option<Interrupt>);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// The work was abandoned because its request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("operation interrupted: the request has ended")]
pub struct Interrupted;

impl From<Interrupted> for ApiError {
    fn from(error: Interrupted) -> ApiError {
        ApiError::internal(error)
    }
}

/// Fails if the current thread's interrupt has been triggered. Outside any scope it succeeds.
pub fn check() -> Result<(), Interrupted> {
    let is_triggered = CURRENT.with_borrow(|current| current.as_ref().is_some_and(Interrupt::is_triggered));
    if is_triggered { Err(Interrupted) } else { Ok(()) }
}

/// Runs `work`, which must be bounded by other means, to its end whatever happens to the request.
pub fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    let _restore = Restore(CURRENT.take());
    work()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupt_applies_only_within_its_scope() {
        let interrupt = Interrupt::default();
        interrupt.scope(|| {
            assert_eq!(check(), Ok(()));
            interrupt.clone().trigger();
            assert_eq!(uninterrupted(check), Ok(()));
            assert_eq!(Interrupt::default().scope(check), Ok(()));
            assert_eq!(check(), Err(Interrupted));
        });
        assert_eq!(check(), Ok(()));
    }
}
