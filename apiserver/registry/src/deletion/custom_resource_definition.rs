//! Termination of a CustomResourceDefinition. The upstream counterpart is `REST.Delete` in
//! `k8s.io/apiextensions-apiserver/pkg/registry/customresourcedefinition`.

use apimachinery::{object, time};
use jiff::Timestamp;
use kinds::GarbageCollectionPolicy;
use kinds::custom_resource::{CLEANUP_FINALIZER, set_condition};
use serde_json::Value;

use super::finalizers::{self, DeletePlan};
use crate::options::DeleteOptions;

/// Plans the deletion of a CRD. The first request adds the finalizer that waits for its objects.
pub(super) fn plan(
    current: &Value,
    options: &DeleteOptions,
    policy: GarbageCollectionPolicy,
    now: Timestamp,
) -> DeletePlan {
    if object::deletion_timestamp(current).is_some() {
        return finalizers::plan(current, options, policy, now);
    }
    let mut crd = current.clone();
    let others = object::finalizers(current).filter(|name| *name != CLEANUP_FINALIZER);
    object::set_finalizers(&mut crd, others.chain([CLEANUP_FINALIZER]));
    let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
    let stamp = time::format_time(now.as_second());
    set_condition(&mut crd, "Terminating", ["True", "InstanceDeletionPending", message], &stamp);
    let mut plan = finalizers::plan(&crd, options, policy, now);
    // Upstream marks a CRD without the steps that other kinds share.
    if let DeletePlan::Mark(marked) = &mut plan {
        object::set_generation(marked, object::generation(current));
        object::set_deletion_grace_period_seconds(marked, None);
    }
    plan
}
