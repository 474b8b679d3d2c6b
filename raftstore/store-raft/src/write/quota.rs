//! The storage quota and the NOSPACE alarm, which the leader enforces before proposing. The etcd counterpart
//! is the backend quota (`--quota-backend-bytes`).

use std::sync::Arc;

use parking_lot::Mutex;
use store_api::{Command, Op, Txn};
use store_env::Env;
use store_probes::Mutant;

use crate::encoding::envelope::Envelope;
use crate::encoding::raft_types::Proposal;
use crate::state::ReplicaState;

/// Rejects writes that add data while the store is over its quota or the NOSPACE alarm is raised.
pub(crate) struct Quota<E: Env> {
    state: Arc<ReplicaState<E>>,
    /// The reason for the NOSPACE alarm, if raised: this member's disk is nearly full, or too many others
    /// are.
    alarm: Mutex<Option<String>>,
}

impl<E: Env> Quota<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>) -> Self {
        Quota { state, alarm: Mutex::new(None) }
    }

    /// Returns the reason to reject `proposal`, if any. Commands that free space are always accepted.
    pub(crate) fn check(&self, proposal: &Proposal) -> Option<String> {
        let quota = self.state.config.quota_bytes;
        let reader = &self.state.storage.reader;
        let stored = if Mutant::CompactionFreesNothing.is_active() {
            reader.stored_bytes()
        } else {
            reader.used_bytes()
        };
        let alarm = self.alarm.lock().clone();
        if stored < quota && alarm.is_none() {
            return None;
        }
        let adds_data = adds_data(&Envelope::decode(&proposal.bytes).ok()?.command);
        adds_data.then(|| {
            alarm.unwrap_or_else(|| format!("storage quota exceeded: {stored} bytes used of {quota}"))
        })
    }

    /// Returns whether the NOSPACE alarm is raised.
    pub(crate) fn has_alarm(&self) -> bool {
        self.alarm.lock().is_some()
    }

    /// Raises or clears the NOSPACE alarm. `free` is the local free disk space in bytes, for the log.
    pub(crate) fn set_alarm(&self, reason: Option<String>, free: u64) {
        let mut alarm = self.alarm.lock();
        match (&*alarm, &reason) {
            (None, Some(reason)) => {
                tracing::error!(free, reason, "NOSPACE alarm raised; rejecting writes that add data")
            }
            (Some(_), None) => tracing::info!(free, "NOSPACE alarm cleared; accepting writes"),
            _ => {}
        }
        *alarm = reason;
    }
}

/// Returns whether a command may consume space. Settings are exempt because they are few and small, and
/// freeing space may depend on them.
fn adds_data(command: &Command) -> bool {
    fn puts(txn: &Txn) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put { .. } | Op::Update { .. } => true,
            Op::Txn(inner) => puts(inner),
            Op::Delete { .. } | Op::Get { .. } | Op::Read(_) => false,
        })
    }
    match command {
        Command::Txn(txn) => puts(txn),
        Command::LeaseGrant { .. } => true,
        Command::Compact { .. } | Command::LeaseRevoke { .. } | Command::Set { .. } => false,
        Command::Guarded { command, .. } => adds_data(command),
    }
}
