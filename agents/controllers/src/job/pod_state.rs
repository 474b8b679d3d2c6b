//! Job-specific pod state: the tracking finalizer, the completion index and failure.

use client::k8s_openapi::api::batch::v1::JobSpec;
use client::k8s_openapi::api::core::v1::Pod;
use client::kube::ResourceExt;
use serde_json::json;

use crate::framework::action::Action;
use crate::util::annotation;
use crate::util::pod::{is_terminating, phase};

/// The finalizer that keeps a pod until it has been counted.
pub const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The annotation and label that hold a pod's completion index.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Returns the pod's completion index.
pub fn completion_index(pod: &Pod) -> Option<i32> {
    annotation(pod, COMPLETION_INDEX)?.parse().ok().filter(|index| *index >= 0)
}

pub(super) fn replaces_failed_only(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Returns whether a pod counts as failed. A terminating pod does, unless the Job replaces only failed pods.
pub fn is_failed(spec: &JobSpec, pod: &Pod) -> bool {
    match phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => is_terminating(pod) && !replaces_failed_only(spec),
    }
}

/// Returns whether a pod still has the tracking finalizer.
pub fn is_tracked(pod: &Pod) -> bool {
    pod.finalizers().iter().any(|finalizer| finalizer == TRACKING_FINALIZER)
}

/// Returns a patch that removes the tracking finalizer.
pub fn remove_finalizer(pod: &Pod) -> Action {
    let finalizers: Vec<&String> =
        pod.finalizers().iter().filter(|finalizer| *finalizer != TRACKING_FINALIZER).collect();
    Action::patch_exact(pod, "", json!({"metadata": {"finalizers": finalizers}}))
}
