//! Judges the health of a cluster from the report of `xebec status`.

use serde_json::Value;

/// The health of a cluster. The discriminant is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Healthy = 0,
    /// The cluster serves, but something needs attention.
    Degraded = 1,
    /// No master can serve.
    NoQuorum = 2,
}

impl Verdict {
    pub(super) fn name(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Degraded => "degraded",
            Verdict::NoQuorum => "no quorum",
        }
    }
}

/// Returns the verdict and the reasons for it.
pub(super) fn judge(report: &Value) -> (Verdict, Vec<String>) {
    let list = |field: &str| report[field].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut reasons: Vec<String> = list("members").iter().filter_map(master_problem).collect();
    // Readiness includes a linearizable read, so either of these proves a quorum.
    let has_holder = !report["leaderLease"].is_null();
    if !has_holder && !list("members").iter().any(|member| member["ready"] == true) {
        reasons.push(
            "to restore the quorum, start the stopped masters or repair the network between them; if most \
             masters are permanently lost, stop the others and run `xebec recover --plan`"
                .to_owned(),
        );
        return (Verdict::NoQuorum, reasons);
    }
    if !has_holder {
        reasons.push("no reachable master holds the leader lease".to_owned());
    }
    if report["nodes"].is_null() {
        reasons.push("the nodes could not be listed".to_owned());
    }
    let unready = list("nodes").iter().filter(|node| node["ready"] != true);
    reasons.extend(unready.map(|node| format!("node {} is not ready", text(&node["name"]))));
    (if reasons.is_empty() { Verdict::Healthy } else { Verdict::Degraded }, reasons)
}

fn master_problem(member: &Value) -> Option<String> {
    let (name, error) = (text(&member["name"]), text(&member["error"]));
    match text(&member["role"]) {
        "Unreachable" => Some(format!("{name} is unreachable: {error}")),
        _ if member["ready"] != true => Some(format!("{name} is not ready: {error}")),
        "Learner" => Some(format!("{name} does not vote: it is still joining, or was removed")),
        _ => None,
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_fault_changes_the_verdict_and_is_named() {
        let healthy = json!({
            "members": [
                {"name": "a", "role": "Leader", "ready": true},
                {"name": "b", "role": "Follower", "ready": true},
            ],
            "leaderLease": {"holder": "a"},
            "nodes": [{"name": "n", "ready": true}],
        });
        assert_eq!(judge(&healthy), (Verdict::Healthy, Vec::new()));
        for (pointer, value, reason) in [
            ("/members/1/role", json!("Unreachable"), "b is unreachable"),
            ("/members/1/role", json!("Learner"), "b does not vote"),
            ("/members/1/ready", json!(false), "b is not ready"),
            ("/leaderLease", Value::Null, "no reachable master holds"),
            ("/nodes/0/ready", json!(false), "node n is not ready"),
            ("/nodes", Value::Null, "the nodes could not be listed"),
        ] {
            let mut report = healthy.clone();
            *report.pointer_mut(pointer).expect("the field exists") = value;
            let (verdict, reasons) = judge(&report);
            assert!(verdict == Verdict::Degraded && reasons.concat().starts_with(reason), "{reasons:?}");
        }
        let (verdict, reasons) =
            judge(&json!({"members": [{"name": "a", "role": "Leader", "ready": false}]}));
        assert!(verdict == Verdict::NoQuorum && reasons.concat().contains("xebec recover"), "{reasons:?}");
    }
}
