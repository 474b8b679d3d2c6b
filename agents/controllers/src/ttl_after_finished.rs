//! TTL-after-finished controller: deletes Jobs once `ttlSecondsAfterFinished` has elapsed. The upstream
//! counterpart is `pkg/controller/ttlafterfinished`.

use std::time::Duration;

use client::Informers;
use client::k8s_openapi::api::batch::v1::Job;
use jiff::Timestamp;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::job::outcome::finished_at;

/// Creates the TTL-after-finished controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder =
        Builder::new("ttl-after-finished-controller", informers).queue_name("ttl_jobs_to_delete");
    let jobs = builder.primary::<Job>();
    builder.plan_with(move |key, now| jobs.get(key).map(|job| plan(&job, now)).unwrap_or_default())
}

/// Deletes the Job if its TTL has expired, and otherwise requeues it for the expiry.
pub fn plan(job: &Job, now: Timestamp) -> Plan {
    let seconds = job.spec.as_ref().and_then(|spec| spec.ttl_seconds_after_finished);
    let (Some(seconds), Some(finished)) = (seconds, finished_at(job)) else { return Plan::default() };
    if job.metadata.deletion_timestamp.is_some() {
        return Plan::default();
    }
    let left = i64::from(seconds).saturating_sub(now.as_second() - finished.as_second());
    match u64::try_from(left) {
        Ok(left) if left > 0 => Plan { actions: Vec::new(), requeue_after: Some(Duration::from_secs(left)) },
        _ => vec![Action::verify_unchanged(job), Action::delete(job, "Foreground")].into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::{at, typed};

    #[test]
    fn finished_job_is_deleted_after_its_ttl() {
        let check = |ttl: Value, condition: &str, now, deleted: bool, again: Option<u64>| {
            let job: Job = typed(json!({
                "metadata": {"name": "j", "namespace": "ns", "uid": "j"},
                "spec": {"ttlSecondsAfterFinished": ttl, "template": {}},
                "status": {"conditions": [{"type": condition, "status": "True",
                    "lastTransitionTime": "1970-01-01T00:01:40Z"}]},
            }));
            let planned = plan(&job, at(now));
            assert_eq!(
                (!planned.actions.is_empty(), planned.requeue_after.map(|left| left.as_secs())),
                (deleted, again)
            );
        };
        check(json!(10), "Complete", 105, false, Some(5));
        check(json!(10), "Failed", 110, true, None);
        check(json!(0), "Complete", 100, true, None);
        check(json!(null), "Complete", 1000, false, None);
        check(json!(10), "Suspended", 1000, false, None);
    }
}
