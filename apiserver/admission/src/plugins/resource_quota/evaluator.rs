//! Selects the quota rules of [`resources::quota`] that apply to an API resource.

use apimachinery::{GroupResource, object, time};
use jiff::Timestamp;
use resources::ResourceList;
use resources::json::{self, JsonPodSpec, text};
use resources::quota::usage;
use resources::view::PodView;
use serde_json::Value;

/// The rules by which a resource's objects consume quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evaluator {
    Pod,
    Service,
    Claim,
    /// Any other resource, including custom resources, is only counted.
    ObjectCount,
}

impl Evaluator {
    pub(super) fn of(resource: &GroupResource) -> Evaluator {
        match (resource.group.as_str(), resource.resource.as_str()) {
            ("", "pods") => Evaluator::Pod,
            ("", "services") => Evaluator::Service,
            ("", "persistentvolumeclaims") => Evaluator::Claim,
            _ => Evaluator::ObjectCount,
        }
    }
}

/// Returns the usage of an object at `now`.
pub(super) fn usage(resource: &GroupResource, object: &Value, now: Timestamp) -> ResourceList {
    match Evaluator::of(resource) {
        Evaluator::Pod => usage::of_pod(&pod(object), now.as_second()),
        Evaluator::Service => usage::of_service(&json::service(object)),
        Evaluator::Claim => usage::of_claim(&json::claim(object)),
        Evaluator::ObjectCount => usage::of_objects(&resource.to_string(), 1),
    }
}

/// Returns whether an object matches all scopes of a quota.
pub(super) fn matches_scopes(quota: &Value, resource: &GroupResource, object: &Value) -> bool {
    json::scopes(quota).iter().all(|scope| match Evaluator::of(resource) {
        Evaluator::Pod => scope.matches_pod(&pod(object)),
        Evaluator::Claim => scope.matches_claim(&json::claim(object)),
        Evaluator::Service | Evaluator::ObjectCount => false,
    })
}

fn pod(pod: &Value) -> PodView<'_, JsonPodSpec<'_>> {
    PodView {
        spec: JsonPodSpec(&pod["spec"]),
        phase: text(&pod["status"]["phase"]),
        qos_class: text(&pod["status"]["qosClass"]),
        deletion_timestamp: object::deletion_timestamp(pod).and_then(time::parse_time),
        deletion_grace_period_seconds: object::deletion_grace_period_seconds(pod),
    }
}
