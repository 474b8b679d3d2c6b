//! The faults of single processes, which drills and Jepsen runs share.

use anyhow::Result;
use async_trait::async_trait;
use futures::future::LocalBoxFuture;
use rand::rngs::StdRng;

/// What a broken disk does with each sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFailure {
    /// It takes 200 ms longer.
    Slow,
    /// It fails with ENOSPC.
    Full,
    /// It fails with EIO.
    Error,
}

/// Ends a fault when it is awaited.
pub type Repair = LocalBoxFuture<'static, ()>;

/// The faults of a running process.
#[async_trait(?Send)]
pub trait Processes {
    /// Pauses the main process of a node. A master's controllers and a worker's containers keep running.
    async fn pause(&self, node: usize) -> Result<()>;
    /// Resumes the main process of a node, unless another fault has ended it.
    fn resume(&self, node: usize) -> Result<()>;
    /// Breaks the disk of a master's store.
    async fn break_disk(&self, master: usize, failure: DiskFailure) -> Result<Repair>;
    /// Flips a bit in the log of a paused master, and says which.
    fn corrupt_log(&self, master: usize, random: &mut StdRng) -> Result<String>;
    /// Sets the offset of a master's wall clock from the true time.
    fn shift_clock(&self, master: usize, seconds: i64) -> Result<()>;
}
