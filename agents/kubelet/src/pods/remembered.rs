//! What plans and statuses need to know of a pod and the runtime does not show: its worker remembers it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::admit::Refusal;
use super::backoff::Backoff;
use super::probes::ProbeKind;
use super::resize::Resize;

/// What a worker remembers of its pod beside what the runtime shows.
#[derive(Clone, Debug)]
pub(crate) struct Memory {
    /// Restarts of containers, by name.
    pub(crate) crashes: Backoff,
    /// Pulls of images, by image.
    pub(crate) pulls: Backoff,
    /// The last failed pull, by image.
    pub(crate) pull_failures: BTreeMap<String, PullFailure>,
    /// What kept a container from starting, by name, and until when it is left alone.
    pub(crate) blocked: BTreeMap<String, (Waiting, Timestamp)>,
    /// Sandboxes, by id, that were stopped. One that died by itself looks the same, but still has its address.
    pub(crate) stopped_sandboxes: BTreeSet<String>,
    /// Containers, by id, that have to go: why, and which probe says so; without one it was a hook.
    pub(crate) condemned: BTreeMap<String, (String, Option<ProbeKind>)>,
    /// Why postStart hooks failed, by the container's id. Such a container never counts as started.
    pub(crate) failed_hooks: BTreeMap<String, String>,
    /// Containers, by id, that have started: their startup probe succeeded or they have none.
    pub(crate) started: BTreeSet<String>,
    /// Containers, by id, that are ready.
    pub(crate) ready: BTreeSet<String>,
    /// The last words of containers that ended, by id.
    pub(crate) last_words: BTreeMap<String, String>,
    /// The pod failed as a whole.
    pub(crate) failed: Option<Failure>,
    /// Why the node does not allocate to the pod what it asks for by now.
    pub(crate) unallocated: Option<Refusal>,
    /// What was allocated and is not actuated yet.
    pub(crate) resize: Option<Resize>,
}

impl Default for Memory {
    fn default() -> Memory {
        let backoff = || Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
        Memory {
            crashes: backoff(),
            pulls: backoff(),
            pull_failures: BTreeMap::new(),
            blocked: BTreeMap::new(),
            stopped_sandboxes: BTreeSet::new(),
            condemned: BTreeMap::new(),
            failed_hooks: BTreeMap::new(),
            started: BTreeSet::new(),
            ready: BTreeSet::new(),
            last_words: BTreeMap::new(),
            failed: None,
            unallocated: None,
            resize: None,
        }
    }
}

/// Why a container is not running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
    pub(crate) message: String,
}

/// Why a pod failed as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) message: String,
    /// How long its containers may take to end; `None`: as the pod says.
    pub(crate) grace: Option<Duration>,
    /// Whether the node ended it for its own sake.
    pub(crate) is_disruption: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PullFailure {
    pub(crate) at: Timestamp,
    pub(crate) message: String,
}
