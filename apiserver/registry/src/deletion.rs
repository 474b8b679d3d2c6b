//! The pure decision of what a delete does to an object. The upstream counterparts are `rest.BeforeDelete`
//! and `updateForGracefulDeletionAndFinalizers`.
//!
//! An object is removed immediately unless it has finalizers or a grace period. In that case the delete only
//! sets `deletionTimestamp`, and the update that clears the last finalizer removes the object
//! ([`removes_object`]).

mod custom_resource_definition;
mod finalizers;
mod graceful;
mod namespace;

use apimachinery::object;
use jiff::Timestamp;
use kinds::{Deletion, Kind};
use serde_json::Value;

pub(crate) use self::finalizers::{DeletePlan, mark_as_deleting};
use crate::options::DeleteOptions;

/// Decides what a delete request does to `current`.
pub(crate) fn plan(kind: &Kind, current: &Value, options: &DeleteOptions, now: Timestamp) -> DeletePlan {
    let policy = kind.garbage_collection;
    match kind.deletion {
        Deletion::Immediate => finalizers::plan(current, options, policy, now),
        Deletion::Graceful => graceful::plan(current, options, policy, now),
        Deletion::FinalizeInstances => custom_resource_definition::plan(current, options, policy, now),
        Deletion::FinalizeContents => namespace::plan(current, options, policy, now),
    }
}

/// Returns whether the update from `old` to `new` completes a pending deletion, because no finalizers and no
/// grace period remain.
pub(crate) fn removes_object(kind: &Kind, old: &Value, new: &Value) -> bool {
    object::deletion_timestamp(old).is_some()
        && object::deletion_grace_period_seconds(old).unwrap_or(0) == 0
        && object::finalizers(new).next().is_none()
        && !(kind.deletion == Deletion::FinalizeContents && namespace::has_spec_finalizers(new))
}

#[cfg(test)]
mod tests {
    use kinds::Catalog;
    use serde_json::json;
    use std::sync::Arc;

    use super::*;
    use crate::options::Propagation;

    const NOW: &str = "2026-01-01T00:00:00Z";

    fn kind(resource: &str) -> Arc<Kind> {
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        Arc::clone(Catalog::builtin().stored_kind(group, resource).expect("built-in resource"))
    }

    fn check(resource: &str, current: Value, options: DeleteOptions) -> DeletePlan {
        plan(&kind(resource), &current, &options, NOW.parse().expect("valid time"))
    }

    fn marked(plan: DeletePlan) -> Value {
        match plan {
            DeletePlan::Mark(object) => object["metadata"].clone(),
            other => panic!("expected a mark, found {other:?}"),
        }
    }

    fn grace(seconds: i64) -> DeleteOptions {
        DeleteOptions { grace_period_seconds: Some(seconds), ..DeleteOptions::default() }
    }

    fn propagation(propagation: Propagation) -> DeleteOptions {
        DeleteOptions { propagation: Some(propagation), ..DeleteOptions::default() }
    }

    #[test]
    fn plain_object_is_removed_immediately() {
        let object = json!({"metadata": {"name": "a"}});
        assert_eq!(check("configmaps", object, DeleteOptions::default()), DeletePlan::Remove);
    }

    #[test]
    fn finalizers_block_removal() {
        let object = json!({"metadata": {"name": "a", "generation": 1, "finalizers": ["x/y"]}});
        let metadata = marked(check("configmaps", object, DeleteOptions::default()));
        assert_eq!(metadata["deletionTimestamp"], NOW);
        assert_eq!(metadata["deletionGracePeriodSeconds"], 0);
        assert_eq!(metadata["generation"], 2);
        let again = json!({"metadata": metadata});
        assert_eq!(check("configmaps", again.clone(), DeleteOptions::default()), DeletePlan::Pending);
        let mut released = again.clone();
        object::set_finalizers(&mut released, [""; 0]);
        assert!(removes_object(&kind("configmaps"), &again, &released));
    }

    #[test]
    fn propagation_becomes_a_finalizer() {
        let object = json!({"metadata": {"name": "a"}});
        let foreground =
            marked(check("deployments.apps", object.clone(), propagation(Propagation::Foreground)));
        assert_eq!(foreground["finalizers"], json!(["foregroundDeletion"]));
        let orphan = marked(check("deployments.apps", object.clone(), propagation(Propagation::Orphan)));
        assert_eq!(orphan["finalizers"], json!(["orphan"]));
        let job = marked(check("jobs.batch", object.clone(), DeleteOptions::default()));
        assert_eq!(job["finalizers"], json!(["orphan"]));
        assert_eq!(check("jobs.batch", object, propagation(Propagation::Background)), DeletePlan::Remove);
    }

    #[test]
    fn pod_grace_period_can_only_be_shortened() {
        let pod = json!({
            "metadata": {"name": "a"},
            "spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30},
        });
        let metadata = marked(check("pods", pod.clone(), DeleteOptions::default()));
        assert_eq!(metadata["deletionTimestamp"], "2026-01-01T00:00:30Z");
        assert_eq!(metadata["deletionGracePeriodSeconds"], 30);
        let mut terminating = pod.clone();
        terminating["metadata"] = metadata;
        let longest = marked(check("pods", pod.clone(), grace(i64::MAX)));
        assert_eq!(longest["deletionTimestamp"], "2094-01-19T03:14:07Z");
        assert_eq!(check("pods", terminating.clone(), grace(60)), DeletePlan::Pending);
        assert_eq!(check("pods", terminating.clone(), DeleteOptions::default()), DeletePlan::Pending);
        assert_eq!(
            marked(check("pods", terminating.clone(), grace(5)))["deletionTimestamp"],
            "2026-01-01T00:00:05Z"
        );
        assert_eq!(check("pods", terminating, grace(0)), DeletePlan::Remove);
        assert_eq!(check("pods", pod.clone(), grace(0)), DeletePlan::Remove);
        let mut unscheduled = pod.clone();
        unscheduled["spec"]["nodeName"] = json!("");
        assert_eq!(check("pods", unscheduled, DeleteOptions::default()), DeletePlan::Remove);
        let mut done = pod;
        done["status"] = json!({"phase": "Succeeded"});
        assert_eq!(check("pods", done, DeleteOptions::default()), DeletePlan::Remove);
    }

    #[test]
    fn namespace_terminates_until_its_last_finalizer_is_removed() {
        let namespace = json!({
            "metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
        });
        let DeletePlan::Mark(terminating) = check("namespaces", namespace, DeleteOptions::default()) else {
            panic!("expected the namespace to be marked as terminating")
        };
        assert_eq!(terminating["status"]["phase"], "Terminating");
        assert_eq!(check("namespaces", terminating.clone(), DeleteOptions::default()), DeletePlan::Pending);
        let mut empty = terminating.clone();
        empty["spec"]["finalizers"] = json!([]);
        assert!(removes_object(&kind("namespaces"), &terminating, &empty));
        assert_eq!(check("namespaces", empty, DeleteOptions::default()), DeletePlan::Remove);
    }
}
