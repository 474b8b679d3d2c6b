//! The working state that the steps of a Job sync share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use client::k8s_openapi::api::core::v1::Pod;
use jiff::Timestamp;

use super::indexes::Indexes;
use super::pod_state::{self, completion_index};

/// The working state of one Job sync.
pub(super) struct JobSync<'a> {
    pub(super) job: &'a Job,
    pub(super) spec: &'a JobSpec,
    pub(super) now: Timestamp,
    /// All pods of the Job, sorted by completion index.
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) active: Vec<Arc<Pod>>,
    pub(super) terminating: i32,
    /// The status being built, starting from the stored one.
    pub(super) status: JobStatus,
    /// The UIDs of terminated pods that are not in the status counters yet.
    pub(super) uncounted_succeeded: BTreeSet<String>,
    pub(super) uncounted_failed: BTreeSet<String>,
    /// Totals that include the uncounted pods.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// For an Indexed Job: the succeeded indexes in the stored status, and those including this sync.
    pub(super) counted_indexes: Indexes,
    pub(super) succeeded_indexes: Indexes,
    /// Set only if the Job has `backoffLimitPerIndex`.
    pub(super) failed_indexes: Option<Indexes>,
    /// The last failed pod of each index that awaits a retry. It holds the index's failure count until a
    /// replacement pod carries it.
    pub(super) waiting: BTreeMap<i32, Arc<Pod>>,
}

impl JobSync<'_> {
    pub(super) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub(super) fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(0)
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Returns the pod's completion index, if it is in range.
    pub(super) fn index_of(&self, pod: &Pod) -> Option<i32> {
        completion_index(pod).filter(|index| *index < self.completions())
    }

    /// Returns whether a pod contributes to the counters. Pods with an out-of-range index do not.
    pub(super) fn is_countable(&self, pod: &Pod) -> bool {
        !self.is_indexed() || self.index_of(pod).is_some()
    }

    /// Returns the tracked pods that pass `test` and are not yet listed as uncounted.
    pub(super) fn newly_terminated(&self, test: impl Fn(&Pod) -> bool) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(move |pod| {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            pod_state::is_tracked(pod)
                && !self.uncounted_succeeded.contains(uid)
                && !self.uncounted_failed.contains(uid)
                && self.is_countable(pod)
                && test(pod)
        })
    }
}
