//! Judges the health of a cluster from the report of `xebec status`.

use apimachinery::json::{items, text};
use component_base::Impact;
use component_base::health::Report;
use serde::Deserialize;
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
    let list = |field: &str| items(&report[field]);
    let mut reasons: Vec<String> = list("members").iter().filter_map(master_problem).collect();
    reasons.extend(task_problems(list("members"), &[Impact::Degraded, Impact::Unready]));
    if report["quorum"] != true {
        reasons.push(
            "to restore the quorum, start the stopped masters or repair the network between them; if most \
             masters are permanently lost, stop the others and run `xebec recover --plan`"
                .to_owned(),
        );
        return (Verdict::NoQuorum, reasons);
    }
    if report["leaderLease"].is_null() {
        reasons.push("no reachable master holds the leader lease".to_owned());
    }
    if report["nodes"].is_null() {
        reasons.push("the nodes could not be listed".to_owned());
    }
    let unready = list("nodes").iter().filter(|node| node["ready"] != true);
    reasons.extend(unready.map(|node| format!("node {} is not ready", text(&node["name"]))));
    (if reasons.is_empty() { Verdict::Healthy } else { Verdict::Degraded }, reasons)
}

/// Returns advice about election timeouts, backups and versions. None of it affects whether the cluster serves, so
/// it does not change the verdict.
pub(super) fn warnings(report: &Value) -> Vec<String> {
    let members = report["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let millis = |member: &Value, field: &str| u32::try_from(member[field].as_u64()?).ok();
    let too_short = |member: &Value| {
        let running = millis(member, "electionMilliseconds")?;
        let recommended = millis(member, "recommendedElectionMilliseconds")?;
        store::is_election_timeout_too_short(running, recommended).then(|| {
            format!(
                "the election timeout of {running} ms is too short for the network or disk latency that {} \
                 measures; restart the masters one at a time with --election-timeout {recommended}",
                text(&member["name"])
            )
        })
    };
    let mut warnings: Vec<String> = members.iter().filter_map(too_short).collect();
    let running = members.iter().filter_map(|member| millis(member, "electionMilliseconds"));
    if let Some((min, max)) = running.clone().min().zip(running.max()).filter(|(min, max)| min != max) {
        warnings.push(format!("election timeouts range from {min} to {max} ms; use the same on all masters"));
    }
    warnings.extend(upgrade_and_backup_warnings(members));
    warnings
}

fn upgrade_and_backup_warnings(members: &[Value]) -> Vec<String> {
    let mut warnings = task_problems(members, &[Impact::Warning]);
    let keys: Vec<&Value> =
        members.iter().filter_map(|member| member["backups"].get("recoveryKey")).collect();
    if !keys.is_empty() && keys.iter().all(|key| key.is_null()) {
        warnings.push(
            "backups fail without a recovery key; run `xebec snapshot new-recovery-key` once".to_owned(),
        );
    }
    let mut versions = members.iter().filter_map(|member| member["version"].as_str());
    if versions.next().is_some_and(|first| versions.any(|other| other != first)) {
        warnings.push("the masters run different versions; finish the upgrade or roll it back".to_owned());
    }
    warnings
}

/// Describes the background jobs with one of `impacts` that are not healthy, each with its remedy.
fn task_problems(members: &[Value], impacts: &[Impact]) -> Vec<String> {
    let mut lines = Vec::new();
    for member in members {
        // An unreachable master has no list.
        let Ok(tasks) = Vec::<Report>::deserialize(&member["tasks"]) else { continue };
        for task in tasks {
            if let Some(problem) = task.problem
                && impacts.contains(&task.impact)
            {
                lines.push(format!("task {} on {} has been {problem}", task.name, text(&member["name"])));
            }
        }
    }
    lines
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn failing_task(name: &str, impact: &str) -> Value {
        let problem = json!({"state": "failing", "reason": "full", "seconds": 3, "remedy": "free space"});
        json!({"name": name, "impact": impact, "problem": problem})
    }

    #[test]
    fn every_fault_changes_the_verdict_and_is_named() {
        let healthy = json!({
            "quorum": true,
            "members": [
                {"name": "a", "role": "Leader", "ready": true},
                {"name": "b", "role": "Follower", "ready": true, "tasks": [failing_task("backups", "warning")]},
            ],
            "leaderLease": {"holder": "a"},
            "nodes": [{"name": "n", "ready": true}],
        });
        assert_eq!(judge(&healthy), (Verdict::Healthy, Vec::new()));
        for (pointer, value, reason) in [
            ("/members/1/role", json!("Unreachable"), "b is unreachable"),
            ("/members/1/role", json!("Learner"), "b does not vote"),
            ("/members/1/ready", json!(false), "b is not ready"),
            ("/members/1/tasks/0", failing_task("audit-log", "degraded"), "task audit-log on b"),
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
        // Just after the quorum is lost, masters still report readiness and a lease.
        let mut report = healthy;
        report["quorum"] = json!(false);
        assert_eq!(judge(&report).0, Verdict::NoQuorum);
    }

    #[test]
    fn failing_backups_and_unfinished_upgrades_are_reported() {
        let good = json!({"name": "a", "version": "1", "backups": {"recoveryKey": "k"}});
        let warn = |members: &[&Value]| warnings(&json!({"members": members})).concat();
        assert_eq!(warn(&[&good, &good, &json!({"role": "Unreachable"})]), "");
        assert!(warn(&[&good, &json!({"version": "2"})]).contains("different versions"));
        assert!(warn(&[&json!({"backups": {"recoveryKey": null}})]).contains("new-recovery-key"));
        let failing = json!({"name": "b", "tasks": [failing_task("backups", "warning")]});
        assert_eq!(warn(&[&good, &failing]), "task backups on b has been failing for 3s: full; free space");
    }

    #[test]
    fn timeouts_that_are_too_short_or_differ_are_reported() {
        let warn = |timeouts: &[(u32, u32)]| {
            let member = |(running, recommended): &(u32, u32)| json!({"name": "a", "electionMilliseconds": running, "recommendedElectionMilliseconds": recommended});
            warnings(&json!({"members": timeouts.iter().map(member).collect::<Vec<_>>()})).concat()
        };
        assert_eq!(warn(&[(330, 330), (330, 600)]), "");
        assert_eq!(warn(&[(100, 330)]), "");
        assert!(warn(&[(330, 1030)]).contains("--election-timeout 1030"));
        assert!(warn(&[(330, 330), (1500, 330)]).contains("from 330 to 1500 ms"));
    }
}
