//! Graceful deletion of Pods. The upstream counterpart is `CheckGracefulDelete` in `pkg/registry/core/pod`.

use apimachinery::{object, time};
use jiff::Timestamp;
use kinds::GarbageCollectionPolicy;
use serde_json::Value;

use super::finalizers::{self, DeletePlan, bump_generation};
use crate::options::DeleteOptions;

/// Plans the deletion of a Pod, giving its containers a grace period in which to terminate.
pub(super) fn plan(
    current: &Value,
    options: &DeleteOptions,
    policy: GarbageCollectionPolicy,
    now: Timestamp,
) -> DeletePlan {
    let mut marked = current.clone();
    match start_or_shorten_grace_period(&mut marked, options, now) {
        Grace::Pending => DeletePlan::Pending,
        Grace::Over => finalizers::plan(current, options, policy, now),
        Grace::Running => {
            finalizers::set_propagation_finalizers(&mut marked, options, policy);
            DeletePlan::Mark(marked)
        }
    }
}

enum Grace {
    /// A grace period is already running and is not shortened.
    Pending,
    /// There is no grace period, or it has ended.
    Over,
    /// The grace period was started or shortened.
    Running,
}

fn start_or_shorten_grace_period(object: &mut Value, options: &DeleteOptions, now: Timestamp) -> Grace {
    if let Some(deadline) = object::deletion_timestamp(object).and_then(time::parse_time) {
        let Some(running) = object::deletion_grace_period_seconds(object) else { return Grace::Over };
        return match options.grace_period_seconds.map(bounded) {
            Some(0) if running > 0 => Grace::Over,
            Some(wanted) if wanted < running => {
                set_deadline(object, deadline - running + wanted, wanted);
                Grace::Running
            }
            _ if running == 0 => Grace::Over,
            _ => Grace::Pending,
        };
    }
    let spec = &object["spec"];
    let mut period =
        options.grace_period_seconds.or_else(|| spec["terminationGracePeriodSeconds"].as_i64()).unwrap_or(0);
    if spec["nodeName"].as_str().unwrap_or_default().is_empty()
        || matches!(object["status"]["phase"].as_str(), Some("Failed" | "Succeeded"))
    {
        period = 0;
    }
    period = bounded(period);
    if period == 0 {
        return Grace::Over;
    }
    bump_generation(object);
    set_deadline(object, now.as_second() + period, period);
    Grace::Running
}

/// Maximum grace period in seconds (68 years). Longer ones could overflow the deletion timestamp.
const GRACE_MAX: i64 = i32::MAX as i64;

/// Clamps a grace period. As upstream, a negative value means one second.
fn bounded(period: i64) -> i64 {
    if period < 0 { 1 } else { period.min(GRACE_MAX) }
}

fn set_deadline(object: &mut Value, deadline: i64, period: i64) {
    object::set_deletion_timestamp(object, Some(&time::format_time(deadline)));
    object::set_deletion_grace_period_seconds(object, Some(period));
}
