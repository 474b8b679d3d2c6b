//! Chooses the pods that make room for a critical pod which the scheduler has not placed, such as a static pod. These
//! are pure functions; the upstream counterpart is `pkg/kubelet/preemption`.

use client::k8s_openapi::api::core::v1::Pod;
use client::node_fit::Shortage;
use client::pod_resources::{Resources, qos_class, requests};

use crate::admission::Rejection;
use crate::pod::identity::is_static;
use crate::pod::spec::is_critical;

struct Candidate<'a> {
    pod: &'a Pod,
    requests: Resources,
}

impl Candidate<'_> {
    fn request(&self, resource: &str) -> i64 {
        self.requests.get(resource).copied().unwrap_or(0)
    }

    /// Orders candidates by how much of `missing` they leave, and then by their size.
    fn rank(&self, missing: &Resources) -> (u64, i64, i64) {
        let left = remainder(missing, [self]);
        let distance: f64 =
            left.iter().map(|(name, left)| (*left as f64 / missing[name] as f64).powi(2)).sum();
        // The bits of floats without a sign are ordered like their values.
        (distance.abs().to_bits(), self.request("memory"), self.request("cpu"))
    }
}

/// Returns those of `others` whose termination ends the `shortages` of the critical `pod`.
pub(super) fn victims<'a>(
    pod: &Pod,
    others: &[&'a Pod],
    shortages: &[Shortage],
) -> Result<Vec<&'a Pod>, Rejection> {
    let missing: Resources = shortages
        .iter()
        .map(|short| (short.resource.clone(), short.requested.saturating_add(short.used) - short.capacity))
        .collect();
    let preemptable = others.iter().filter(|other| may_preempt(pod, other));
    let mut lower: Vec<Candidate> =
        preemptable.map(|pod| Candidate { pod, requests: requests(pod) }).collect();
    let unmet = remainder(&missing, &lower);
    if !unmet.is_empty() {
        let list: Vec<String> =
            unmet.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        return Err(Rejection::unexpected(format!(
            "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of \
             pods to preempt: no set of running pods found to reclaim resources: [{}]",
            list.concat()
        )));
    }
    let mut chosen = Vec::new();
    // A class gives up only what all the lower ones together cannot.
    for class in ["Guaranteed", "Burstable", "BestEffort"] {
        let is_of_class =
            |candidate: &mut Candidate| candidate.pod.spec.as_ref().map(qos_class) == Some(class);
        let mut candidates: Vec<Candidate> = lower.extract_if(.., is_of_class).collect();
        loop {
            let left = remainder(&missing, lower.iter().chain(&chosen));
            match (0..candidates.len()).min_by_key(|index| candidates[*index].rank(&left)) {
                Some(best) if !left.is_empty() => chosen.push(candidates.swap_remove(best)),
                _ => break,
            }
        }
    }
    Ok(chosen.into_iter().map(|candidate| candidate.pod).collect())
}

/// A static pod is never a victim, because nothing would replace it.
fn may_preempt(pod: &Pod, other: &Pod) -> bool {
    let priority = |pod: &Pod| pod.spec.as_ref()?.priority;
    !is_static(other) && (!is_critical(other) || priority(pod) > priority(other))
}

/// Returns what is still missing once `freed` have terminated.
fn remainder<'a>(missing: &Resources, freed: impl IntoIterator<Item = &'a Candidate<'a>>) -> Resources {
    let mut left = missing.clone();
    for candidate in freed {
        for (name, amount) in &mut left {
            *amount = amount.saturating_sub(candidate.request(name));
        }
    }
    left.retain(|_, amount| *amount > 0);
    left
}

#[cfg(test)]
mod tests {
    use client::kube::ResourceExt;
    use serde_json::json;

    use super::*;

    fn pod(name: &str, memory: &str, priority: i32) -> Pod {
        let amounts = json!({"memory": memory, "cpu": "1"});
        let resources = match name {
            "best-effort" => json!({}),
            "guaranteed" => json!({"requests": amounts, "limits": amounts}),
            _ => json!({"requests": amounts}),
        };
        let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).expect("valid pod")
    }

    #[test]
    fn victims_are_of_the_lowest_class_then_fewest_then_smallest() {
        let critical = pod("critical", "1000", 2_000_000_000);
        let others = [
            &critical,
            &pod("best-effort", "0", 0),
            &pod("large", "30", 0),
            &pod("small", "10", 0),
            &pod("guaranteed", "50", 0),
        ];
        for (resource, requested, expected) in [
            ("pods", 1, Some("best-effort")),
            ("memory", 5, Some("small")),
            ("memory", 20, Some("large")),
            ("memory", 40, Some("large small")),
            ("memory", 45, Some("guaranteed")),
            ("memory", 55, Some("guaranteed small")),
            ("memory", 91, None),
        ] {
            let shortage = Shortage { resource: resource.to_owned(), requested, used: 7, capacity: 7 };
            let chosen = victims(&critical, &others, &[shortage]).ok();
            let names = chosen.map(|all| all.iter().map(|pod| pod.name_any()).collect::<Vec<_>>().join(" "));
            assert_eq!(names.as_deref(), expected, "{requested} of {resource}");
        }
    }
}
