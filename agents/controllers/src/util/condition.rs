//! The standard status conditions. The upstream counterpart is `meta.SetStatusCondition`.

use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use jiff::Timestamp;

/// Adds or replaces the condition of a type. Its transition time changes only with its status.
pub fn set_condition(
    all: &mut Vec<Condition>,
    type_: &str,
    (status, reason, message): (&str, &str, String),
    generation: Option<i64>,
    now: Timestamp,
) {
    let old = all.iter_mut().find(|old| old.type_ == type_);
    let unchanged = old.as_deref().filter(|old| old.status == status);
    let new = Condition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        observed_generation: generation,
        last_transition_time: unchanged.map_or(Time(now), |old| old.last_transition_time.clone()),
    };
    match old {
        Some(old) => *old = new,
        None => all.push(new),
    }
}
