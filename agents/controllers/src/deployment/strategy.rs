//! The rollout parameters of a Deployment: replica count, strategy type, `maxSurge` and `maxUnavailable`.

use client::k8s_openapi::api::apps::v1::{Deployment, RollingUpdateDeployment};
use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::util::int_or_percent::{Round, count};

/// Returns `spec.replicas`.
pub fn desired(deployment: &Deployment) -> i32 {
    deployment.spec.replicas.unwrap_or(1)
}

/// Returns whether the strategy is `RollingUpdate`.
pub fn is_rolling(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("Recreate")
}

/// Resolves `maxSurge` and `maxUnavailable`. They are never both zero, which would block the rollout.
fn fenceposts(deployment: &Deployment) -> (i32, i32) {
    let strategy = deployment.spec.strategy.as_ref();
    let rolling: RollingUpdateDeployment =
        strategy.and_then(|strategy| strategy.rolling_update.clone()).unwrap_or_default();
    let quarter = || IntOrString::String("25%".to_owned());
    let total = desired(deployment);
    let surge = count(&rolling.max_surge.unwrap_or_else(quarter), total, Round::Up).unwrap_or(0);
    let unavailable =
        count(&rolling.max_unavailable.unwrap_or_else(quarter), total, Round::Down).unwrap_or(0);
    if surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
}

/// Returns the number of pods allowed above the desired count.
pub fn max_surge(deployment: &Deployment) -> i32 {
    if is_rolling(deployment) { fenceposts(deployment).0 } else { 0 }
}

/// Returns the number of desired pods that may be unavailable.
pub fn max_unavailable(deployment: &Deployment) -> i32 {
    let total = desired(deployment);
    if !is_rolling(deployment) || total == 0 { 0 } else { fenceposts(deployment).1.min(total) }
}
