//! What every Xebec process needs: its clocks and randomness, backoff, supervised tasks and child processes, and the
//! size of the host. The upstream counterpart is `k8s.io/component-base`.
//!
//! # Invariants
//! - A background job never ends or hangs silently: [`Tasks`] restarts it, and [`Health`] reports it (ADR 18).
//! - A call that can hang in the kernel runs on a thread that nothing else needs and that nobody joins. See
//!   [`Tasks::spawn_isolated`], [`BlockingQueue`] and [`process::Child`].

mod backoff;
mod blocking;
mod cache;
pub mod env;
pub mod health;
pub mod host;
// The client must not depend on Linux.
#[cfg(target_os = "linux")]
pub mod process;
mod tasks;

pub use backoff::{Backoff, with_jitter};
pub use blocking::{BlockingError, BlockingQueue};
pub use cache::{Cache, Keep};
pub use health::{Health, Impact, Job, Task};
pub use tasks::Tasks;
