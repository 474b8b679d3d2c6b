//! The faults of processes on this host, for drills and Jepsen runs alike.

use std::path::PathBuf;

use anyhow::{Context, Result};
use async_trait::async_trait;
use nix::unistd::Pid;
use rand::rngs::StdRng;
use testbed::clock::Clocks;
use testbed::disk::{self, DiskFault};
use testbed::process;

use crate::place::{DiskFailure, Processes, Repair, Signal};

/// Locates the processes of a cluster on this host.
pub(crate) trait LocalProcesses {
    fn pid(&self, member: usize) -> Result<Pid>;
    fn wal_dir(&self, member: usize) -> Result<PathBuf>;
    fn clocks(&self) -> Option<&Clocks>;
}

#[async_trait(?Send)]
impl<T: LocalProcesses> Processes for T {
    async fn pause(&self, node: usize) -> Result<()> {
        process::pause(self.pid(node)?).await
    }

    fn resume(&self, node: usize) -> Result<()> {
        let Ok(pid) = self.pid(node) else { return Ok(()) };
        process::signal(pid, Signal::SIGCONT)
    }

    async fn break_disk(&self, master: usize, failure: DiskFailure) -> Result<Repair> {
        let action = match failure {
            DiskFailure::Slow => "delay_exit=200000",
            DiskFailure::Full => "error=ENOSPC",
            DiskFailure::Error => "error=EIO",
        };
        Ok(Box::pin(DiskFault::start(self.pid(master)?, action).await?.stop()))
    }

    fn corrupt_log(&self, master: usize, random: &mut StdRng) -> Result<String> {
        disk::flip_bit(&self.wal_dir(master)?, random)
    }

    fn shift_clock(&self, master: usize, seconds: i64) -> Result<()> {
        let clocks = self.clocks().context("this cluster's clocks cannot be shifted")?;
        // An overlapping fault may have removed the process, and its clock with it.
        let Ok(pid) = self.pid(master) else { return Ok(()) };
        clocks.shift(pid, seconds)
    }
}
