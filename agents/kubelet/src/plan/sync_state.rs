//! Per-pod state that planning and status generation need but that the runtime does not store. Upstream
//! spreads it over the backoff tables, the reason cache and the probe result managers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use crate::admission::Rejection;
use crate::backoff::Attempts;
use crate::pod::start_failure::Waiting;
use crate::prober::manager::ProbeKind;
use crate::resize::Resize;

/// In-memory state of one pod, owned by its worker and lost when the kubelet restarts.
#[derive(Clone, Debug, Default)]
pub(crate) struct SyncState {
    /// Whether drivers may have prepared ResourceClaims for the pod.
    pub(crate) holds_claims: bool,
    /// Restart backoff, by container name.
    pub(crate) restart_backoff: Attempts,
    /// Pull backoff, by image.
    pub(crate) pull_backoff: Attempts,
    /// The last failed pull, by image.
    pub(crate) pull_failures: BTreeMap<String, PullFailure>,
    /// Start errors and their retry times, by container name.
    pub(crate) blocked: BTreeMap<String, (Waiting, Timestamp)>,
    /// IDs of the sandboxes that were stopped explicitly. A crashed sandbox looks the same but still holds
    /// its IP.
    pub(crate) stopped_sandboxes: BTreeSet<String>,
    /// Containers to kill, by ID, with the event message and the failed probe (`None` for a failed hook).
    pub(crate) to_kill: BTreeMap<String, (String, Option<ProbeKind>)>,
    /// Errors of postStart hooks, by container ID. These containers never count as started.
    pub(crate) failed_hooks: BTreeMap<String, String>,
    /// IDs of the containers that have passed their startup probe or have none.
    pub(crate) started: BTreeSet<String>,
    /// IDs of the ready containers.
    pub(crate) ready: BTreeSet<String>,
    /// Termination messages of exited containers, by ID.
    pub(crate) termination_messages: BTreeMap<String, String>,
    /// Set if the kubelet has failed the whole pod.
    pub(crate) failed: Option<Failure>,
    /// The reason why a requested resize is deferred or infeasible.
    pub(crate) resize_rejection: Option<Rejection>,
    /// A resize that has been allocated but not yet actuated.
    pub(crate) resize: Option<Resize>,
}

/// A pod-level failure: a rejection, an eviction or an exceeded deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) message: String,
    /// Overrides the pod's termination grace period if set.
    pub(crate) grace: Option<Duration>,
    /// Whether the pod gets the `DisruptionTarget` condition.
    pub(crate) is_disruption: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PullFailure {
    pub(crate) at: Timestamp,
    pub(crate) message: String,
}
