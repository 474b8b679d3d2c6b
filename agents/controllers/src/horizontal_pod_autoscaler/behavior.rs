//! Scaling behavior (`spec.behavior`): stabilization windows, scaling policies and replica bounds. The
//! upstream counterpart is `normalizeDesiredReplicas` in `pkg/controller/podautoscaler`.

use client::k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscalerBehavior, HorizontalPodAutoscalerSpec,
};
use client::quantity;
use jiff::Timestamp;

use super::replica_calculator::Tolerance;

const TOLERANCE: f64 = 0.1;
/// The default scale-down stabilization window, in seconds.
const SCALE_DOWN_WINDOW: i64 = 300;
/// The longest window that any rule can specify, in seconds.
const WINDOW_MAX: i64 = 3600;

/// Recent recommendations and scale events of one autoscaler.
#[derive(Clone, Debug, Default)]
pub struct History {
    proposals: Vec<(Timestamp, i32)>,
    /// Replica count deltas; negative for a scale-down.
    changes: Vec<(Timestamp, i32)>,
}

impl History {
    /// Drops entries that are older than the longest window. If the clock has moved back, later ones count from `now`.
    fn prune(&mut self, now: Timestamp) {
        self.proposals.iter_mut().chain(&mut self.changes).for_each(|(at, _)| *at = now.min(*at));
        let is_recent = |at: &Timestamp| now.as_second() - at.as_second() <= WINDOW_MAX;
        self.proposals.retain(|(at, _)| is_recent(at));
        self.changes.retain(|(at, _)| is_recent(at));
    }

    /// Records a scale event.
    pub fn record_scale(&mut self, now: Timestamp, from: i32, to: i32) {
        self.prune(now);
        self.changes.push((now, to - from));
    }

    /// Returns the number of replicas added and removed in the last `seconds`.
    fn replicas_changed(&self, now: Timestamp, seconds: i32) -> (i32, i32) {
        let since = now.as_second() - i64::from(seconds);
        let recent = self.changes.iter().filter(|(at, _)| at.as_second() > since).map(|(_, by)| *by);
        recent.fold((0, 0), |(up, down), by| if by > 0 { (up + by, down) } else { (up, down - by) })
    }
}

/// A recommendation after stabilization and rate limiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limited {
    /// The replica count to scale to.
    pub replicas: i32,
    /// The reason and message of the `AbleToScale` condition.
    pub stabilized: (&'static str, &'static str),
    /// The status, reason and message of the `ScalingLimited` condition.
    pub limit: (&'static str, &'static str, &'static str),
}

fn rules(behavior: Option<&HorizontalPodAutoscalerBehavior>, up: bool) -> Option<&HPAScalingRules> {
    behavior.and_then(|behavior| if up { behavior.scale_up.as_ref() } else { behavior.scale_down.as_ref() })
}

/// Returns the configured tolerance for each direction.
pub fn tolerance(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> Tolerance {
    let of = |up| {
        let own = rules(behavior, up).and_then(|rules| rules.tolerance.as_ref());
        own.and_then(quantity::milli).map_or(TOLERANCE, |milli| milli as f64 / 1000.0)
    };
    Tolerance { up: of(true), down: of(false) }
}

/// Applies the stabilization windows, policies and bounds to a recommendation, and records it in `history`.
pub fn limit(
    spec: &HorizontalPodAutoscalerSpec,
    history: &mut History,
    current: i32,
    proposed: i32,
    now: Timestamp,
) -> Limited {
    let behavior = spec.behavior.as_ref();
    history.prune(now);
    if history.proposals.is_empty() {
        // Seed an empty history with the current size, so that a restart does not cause an immediate
        // scale-down.
        history.proposals.push((now, current));
    }
    let window = |up: bool| {
        let own = rules(behavior, up).and_then(|rules| rules.stabilization_window_seconds);
        own.map_or(if up { 0 } else { SCALE_DOWN_WINDOW }, i64::from)
    };
    let within = |seconds: i64| {
        let since = now.as_second() - seconds;
        history.proposals.iter().filter(move |(at, _)| at.as_second() > since).map(|(_, proposal)| *proposal)
    };
    let up = within(window(true)).fold(proposed, i32::min);
    let down = within(window(false)).fold(proposed, i32::max);
    let stable = if current < up {
        up
    } else if current > down {
        down
    } else {
        current
    };
    history.proposals.push((now, proposed));
    let stabilized = match stable {
        stable if stable == proposed => ("ReadyForNewScale", "recommended size matches current size"),
        _ if proposed > stable => (
            "ScaleUpStabilized",
            "recent recommendations were lower than current one, applying the lowest recent recommendation",
        ),
        _ => (
            "ScaleDownStabilized",
            "recent recommendations were higher than current one, applying the highest recent recommendation",
        ),
    };
    let (replicas, limit) = apply_rate_limits(spec, history, current, stable, now);
    Limited { replicas, stabilized, limit }
}

type Limit = (&'static str, &'static str, &'static str);

fn apply_rate_limits(
    spec: &HorizontalPodAutoscalerSpec,
    history: &History,
    current: i32,
    wanted: i32,
    now: Timestamp,
) -> (i32, Limit) {
    const WITHIN: Limit = ("False", "DesiredWithinRange", "the desired count is within the acceptable range");
    let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    // `wanted` can equal `current` and still be out of bounds.
    if wanted > current || wanted > max {
        let rate_limit = scale_limit(spec, true, history, current, now).max(current);
        let (bound, limit) = if max > rate_limit {
            let message = "the desired replica count is increasing faster than the maximum scale rate";
            (rate_limit, ("True", "ScaleUpLimit", message))
        } else {
            let message = "the desired replica count is more than the maximum replica count";
            (max, ("True", "TooManyReplicas", message))
        };
        if wanted > bound {
            return (bound, limit);
        }
    } else if wanted < current || wanted < min {
        let rate_limit = scale_limit(spec, false, history, current, now).min(current);
        let (bound, limit) = if min < rate_limit {
            let message = "the desired replica count is decreasing faster than the maximum scale rate";
            (rate_limit, ("True", "ScaleDownLimit", message))
        } else {
            let message = "the desired replica count is less than the minimum replica count";
            (min, ("True", "TooFewReplicas", message))
        };
        if wanted < bound {
            return (bound, limit);
        }
    }
    (wanted, WITHIN)
}

/// Returns the policies for one direction as (type, value, period in seconds).
fn policies(rules: Option<&HPAScalingRules>, default: &[(&str, i32, i32)]) -> Vec<(String, i32, i32)> {
    let own = rules.and_then(|rules| rules.policies.as_ref()).filter(|own| !own.is_empty());
    match own {
        Some(own) => own.iter().map(|p| (p.type_.clone(), p.value, p.period_seconds)).collect(),
        None => default.iter().map(|(type_, value, period)| ((*type_).to_owned(), *value, *period)).collect(),
    }
}

fn clamp(value: f64) -> i32 {
    // Replica counts are far too small for the cast to lose precision.
    value.clamp(0.0, f64::from(i32::MAX)) as i32
}

/// Returns the highest replica count that the policies allow if `up`, and otherwise the lowest.
fn scale_limit(
    spec: &HorizontalPodAutoscalerSpec,
    up: bool,
    history: &History,
    current: i32,
    now: Timestamp,
) -> i32 {
    if up && spec.behavior.is_none() {
        return current.saturating_mul(2).max(4);
    }
    let rules = rules(spec.behavior.as_ref(), up);
    let default: &[_] = if up { &[("Pods", 4, 15), ("Percent", 100, 15)] } else { &[("Percent", 100, 15)] };
    let bounds = policies(rules, default).into_iter().map(|(type_, value, period)| {
        let (added, removed) = history.replicas_changed(now, period);
        let start = current - added + removed;
        match type_.as_str() {
            "Pods" if up => start.saturating_add(value),
            "Pods" => start.saturating_sub(value).max(0),
            _ if up => clamp((f64::from(start) * (1.0 + f64::from(value) / 100.0)).ceil()),
            _ => clamp(f64::from(start) * (1.0 - f64::from(value) / 100.0)),
        }
    });
    let change = |bound: &i32| if up { i64::from(*bound) } else { -i64::from(*bound) };
    match rules.and_then(|rules| rules.select_policy.as_deref()) {
        Some("Disabled") => current,
        Some("Min") => bounds.min_by_key(change).unwrap_or(current),
        _ => bounds.max_by_key(change).unwrap_or(current),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::{at, typed};

    fn spec(behavior: Value) -> HorizontalPodAutoscalerSpec {
        let target = json!({"kind": "Deployment", "name": "web"});
        let mut spec = json!({"minReplicas": 2, "maxReplicas": 20, "scaleTargetRef": target});
        if !behavior.is_null() {
            spec["behavior"] = behavior;
        }
        typed(spec)
    }

    /// Each step is (seconds, current, proposed, expected replicas, expected `ScalingLimited` reason).
    fn check(behavior: Value, steps: &[(i64, i32, i32, i32, &str)]) {
        let spec = spec(behavior);
        let mut history = History::default();
        for (second, current, proposed, expected, reason) in steps {
            let now = at(10_000 + second);
            let limited = limit(&spec, &mut history, *current, *proposed, now);
            assert_eq!((limited.replicas, limited.limit.1), (*expected, *reason), "at {second}");
            if *expected != *current {
                history.record_scale(now, *current, *expected);
            }
        }
    }

    #[test]
    fn stabilization_ends_after_the_clock_has_moved_back() {
        let within = "DesiredWithinRange";
        check(json!(null), &[(9000, 5, 5, 5, within), (0, 5, 3, 5, within), (301, 5, 3, 3, within)]);
    }

    #[test]
    fn replicas_stay_within_bounds() {
        check(json!(null), &[(0, 3, 5, 5, "DesiredWithinRange")]);
        check(json!(null), &[(0, 3, 50, 6, "ScaleUpLimit"), (15, 15, 50, 20, "TooManyReplicas")]);
        check(json!(null), &[(0, 20, 50, 20, "TooManyReplicas")]);
        check(json!(null), &[(0, 1, 9, 4, "ScaleUpLimit")]);
        // The lower bound applies only after the stabilization window has passed.
        check(json!(null), &[(0, 2, 1, 2, "DesiredWithinRange"), (301, 2, 1, 2, "TooFewReplicas")]);
    }

    #[test]
    fn scaling_waits_for_stabilization_window() {
        let within = "DesiredWithinRange";
        check(json!(null), &[(0, 8, 8, 8, within), (15, 8, 4, 8, within), (301, 8, 4, 4, within)]);
        let no_window = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
        check(no_window, &[(0, 8, 8, 8, within), (15, 8, 4, 4, within)]);
        let slow_up = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        check(slow_up, &[(0, 4, 4, 4, within), (15, 4, 6, 4, within), (61, 4, 6, 6, within)]);
    }

    #[test]
    fn policies_limit_scaling_rate() {
        let pods = |select: &str| {
            json!({"scaleUp": {"selectPolicy": select, "policies": [
                {"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 50, "periodSeconds": 60}]}})
        };
        check(pods("Max"), &[(0, 4, 20, 6, "ScaleUpLimit"), (30, 6, 20, 6, "ScaleUpLimit")]);
        check(pods("Min"), &[(0, 4, 20, 5, "ScaleUpLimit"), (61, 5, 20, 6, "ScaleUpLimit")]);
        check(pods("Disabled"), &[(0, 4, 20, 4, "ScaleUpLimit")]);
        let slow = json!({"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [
            {"type": "Percent", "value": 10, "periodSeconds": 60}]}});
        check(
            slow,
            &[
                (0, 20, 2, 18, "ScaleDownLimit"),
                (30, 18, 2, 18, "ScaleDownLimit"),
                (90, 18, 2, 16, "ScaleDownLimit"),
            ],
        );
    }
}
