//! Starts real clusters on this host and injects real faults into them, for drills, Jepsen runs, benchmarks and
//! end-to-end scenarios. The counterpart in etcd is `tests/framework/e2e`.
//!
//! # Invariants
//! - Whatever a value of this crate has started or created is removed when the value is dropped.
//! - Faults reach a process from outside, so the same fault applies to Xebec and to etcd.
//!
//! # Non-goals
//! Choosing faults, judging their effects, and linking any server code.

pub mod clock;
pub mod delay;
pub mod disk;
pub mod disk_image;
pub mod hosts;
pub mod lan;
pub mod local_cluster;
pub mod peer_links;
pub mod ports;
pub mod power;
pub mod process;
pub mod store;
pub mod up;

use std::ffi::OsString;
use std::pin::Pin;
use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

/// A directed link between two nodes, as a pair of indexes.
pub type Link = (usize, usize);

/// Environment variables for a process.
pub type Env = Vec<(&'static str, OsString)>;

/// Runs an operation of this crate for a synchronous caller. It uses a thread of its own, because the caller may be
/// inside a runtime, for example in a `Drop`.
pub fn block_on<T: Send>(operation: impl Future<Output = Result<T>> + Send) -> Result<T> {
    let mut result = None;
    run_on_own_thread(Box::pin(async { result = Some(operation.await) }))?;
    result.expect("invariant: the operation has completed")
}

/// Not generic, so that the code of the runtime is generated once.
fn run_on_own_thread(task: Pin<Box<dyn Future<Output = ()> + Send + '_>>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::scope(|scope| {
        scope.spawn(move || runtime.block_on(task));
    });
    Ok(())
}

/// Polls `is_done` until it returns true, and returns whether it did within `limit`.
pub async fn wait_until(limit: Duration, mut is_done: impl AsyncFnMut() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !is_done().await {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    true
}
