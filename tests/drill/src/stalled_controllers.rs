//! Makes a master's real controllers write with a term that has ended.
//!
//! Controllers stop within milliseconds of losing the lease, so a fault rarely catches them between deciding and
//! writing. Signals force the order that a long pause would produce: the controller process decides while its
//! master is paused, and the master handles those writes before the process learns that the lease is gone.

use std::time::Duration;

use anyhow::{Context, Result};
use checker::Fault;
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::nemesis::process::{self, is_in_state, pause, signal};
use crate::recorder::{Recorder, wait_until};

/// A paused controller process, resumed on drop. A master kills one that is silent for 15 seconds.
pub(crate) struct StalledControllers<'a> {
    recorder: &'a Recorder,
    /// The pause's index in the history.
    fault: usize,
    master: Pid,
    controllers: Pid,
}

impl<'a> StalledControllers<'a> {
    /// Pauses the controller process of `master`, so that watch events queue up for it.
    pub(crate) async fn pause(
        recorder: &'a Recorder,
        name: &str,
        master: Pid,
    ) -> Result<StalledControllers<'a>> {
        let controllers = process::children(master).pop().context("the master has no controller process")?;
        pause(controllers).await?;
        let description = format!("pause the controllers of {name}");
        let fault = recorder.begin_fault_because(
            Fault { nemesis: "pause".to_owned(), description, ..Fault::default() },
            "Controllers stop as soon as they lose the lease. Paused ones miss that, which provokes a write from an old term.",
        );
        Ok(StalledControllers { recorder, fault, master, controllers })
    }

    /// Lets the controllers react to the queued events. The master must be paused.
    pub(crate) async fn decide(&self) -> Result<()> {
        signal(self.controllers, Signal::SIGCONT)?;
        self.recorder.step(
            "the paused controllers run for a moment",
            "They decide what to write, and mark each write with their term. That mark is the fence.",
        );
        let mut idle_polls = 0;
        wait_until(Duration::from_secs(20), async || {
            idle_polls = if is_in_state(self.controllers, &['S']) { idle_polls + 1 } else { 0 };
            idle_polls > 3
        })
        .await;
        pause(self.controllers).await
    }

    /// Resumes the master, which finds the controllers' writes.
    pub(crate) fn deliver(&self) -> Result<()> {
        signal(self.master, Signal::SIGCONT)
    }
}

impl Drop for StalledControllers<'_> {
    fn drop(&mut self) {
        self.recorder.end_fault(self.fault);
        // Either process may be gone.
        let _ = self.deliver();
        let _ = signal(self.controllers, Signal::SIGCONT);
    }
}
