//! Makes a master's real controllers write with a term that has ended.
//!
//! Controllers stop within milliseconds of losing the lease, so a fault rarely catches them between deciding and
//! writing. Signals force the order that a long pause would produce: the controller process decides while its
//! master is paused, and the master handles those writes before the process learns that the lease is gone.

use anyhow::Result;
use checker::Fault;

use crate::place::Nodes;
use crate::recorder::Recorder;

/// A paused controller process, resumed on drop. A master kills one that is silent for 15 seconds.
pub(crate) struct StalledControllers<'a> {
    recorder: &'a Recorder,
    /// The pause's index in the history.
    fault: usize,
    nodes: &'a dyn Nodes,
    master: usize,
}

impl<'a> StalledControllers<'a> {
    /// Pauses the controller process of `master`, so that watch events queue up for it.
    pub(crate) async fn pause(
        recorder: &'a Recorder,
        nodes: &'a dyn Nodes,
        master: usize,
    ) -> Result<StalledControllers<'a>> {
        nodes.pause_controllers(master).await?;
        let description = format!("pause the controllers of {}", recorder.name(master));
        let fault = recorder.begin_fault_because(
            Fault { nemesis: "pause".to_owned(), description, ..Fault::default() },
            "Controllers stop as soon as they lose the lease. Paused ones miss that, which provokes a write from an old term.",
        );
        Ok(StalledControllers { recorder, fault, nodes, master })
    }

    /// Lets the controllers react to the queued events. The master must be paused.
    pub(crate) async fn decide(&self) -> Result<()> {
        self.nodes.resume_controllers(self.master)?;
        self.recorder.step(
            "the paused controllers run for a moment",
            "They decide what to write, and mark each write with their term. That mark is the fence.",
        );
        self.nodes.await_idle_controllers(self.master).await?;
        self.nodes.pause_controllers(self.master).await
    }

    /// Resumes the master, which finds the controllers' writes.
    pub(crate) fn deliver(&self) -> Result<()> {
        self.nodes.resume(self.master)
    }
}

impl Drop for StalledControllers<'_> {
    fn drop(&mut self) {
        self.recorder.end_fault(self.fault);
        // Either process may be gone.
        let _ = self.deliver();
        let _ = self.nodes.resume_controllers(self.master);
    }
}
