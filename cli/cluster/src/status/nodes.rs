//! What `xebec status` takes from a Node.

use apimachinery::json::is_ready;
use cluster_probes::Mutant;
use serde::Serialize;
use serde_json::Value;

/// The reason with which a worker marks a `False` condition whose message is a warning.
const WARNINGS_ONLY: &str = "WarningsOnly";
/// A node writes its own messages, and must not be able to flood the report.
const MESSAGE_CHARS_MAX: usize = 2000;

/// The state of one node.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Whether its Ready condition is true.
    pub ready: bool,
    /// The version of its kubelet.
    pub version: Option<String>,
    /// The message of its Ready condition, if that is not true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Its failing checks and its pressure conditions, each as `TYPE: MESSAGE; REMEDY`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// What its checks have found without failing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Node {
    /// Summarizes a Node object.
    pub fn of(object: &Value) -> Node {
        let mut node = Node {
            name: object["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
            ready: is_ready(object),
            version: object["status"]["nodeInfo"]["kubeletVersion"].as_str().map(str::to_owned),
            ..Node::default()
        };
        let conditions = object["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
        let Some(ready) = conditions.iter().find(|condition| condition["type"] == "Ready") else {
            return node;
        };
        if !node.ready {
            node.error = Some(message(ready));
        }
        if object["spec"]["taints"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|taint| taint["key"] == fencing::TAINT)
            && !Mutant::StatusIgnoresFence.is_active()
        {
            node.problems.push(
                "Fenced: it has stopped renewing its lease; check its worker and its network".to_owned(),
            );
        }
        // A kubelet writes all its conditions at once. The others are not its own, or are left from another release.
        for condition in conditions.iter().filter(|it| it["lastHeartbeatTime"] == ready["lastHeartbeatTime"])
        {
            let kind = condition["type"].as_str().unwrap_or_default();
            if condition["reason"] == WARNINGS_ONLY {
                node.warnings.push(message(condition));
            } else if condition["status"] == "True" && kind.ends_with("Problem") {
                node.problems.push(format!("{kind}: {}", message(condition)));
            } else if condition["status"] == "True"
                && let Some(remedy) = pressure_remedy(kind)
            {
                node.problems.push(format!("{kind}: pods are evicted or refused; {remedy}"));
            }
        }
        node
    }
}

fn message(condition: &Value) -> String {
    condition["message"].as_str().unwrap_or_default().chars().take(MESSAGE_CHARS_MAX).collect()
}

fn pressure_remedy(kind: &str) -> Option<&'static str> {
    match kind {
        "DiskPressure" => {
            Some("free space or inodes for the worker's directory, as `df -h` and `df -i` show them")
        }
        "MemoryPressure" => Some("free memory, or give the pods memory limits"),
        "PIDPressure" => Some("find what creates processes with `ps -eLf`"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fenced_node_has_a_problem_while_it_is_still_ready() {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = Node::of(&json!({"spec": {"taints": [{"key": "xebec.io/fenced"}]}, "status": status}));
        assert!(node.problems[0].starts_with("Fenced"), "{node:?}");
    }

    #[test]
    fn only_current_conditions_count() {
        let condition = |kind: &str, status: &str, reason: &str, heartbeat: &str| json!({"type": kind, "status": status, "reason": reason, "message": "text", "lastHeartbeatTime": heartbeat});
        let node = Node::of(&json!({"status": {"conditions": [
            condition("DiskPressure", "True", "", "now"),
            condition("NetworkProblem", "True", "DNSFailed", "now"),
            condition("ClockProblem", "True", "ClockSkewed", "before a rollback"),
            condition("DiskProblem", "False", "ChecksPassed", "now"),
            condition("TaskProblem", "False", "WarningsOnly", "now"),
            condition("Ready", "True", "", "now"),
        ]}}));
        assert!(node.ready && node.problems[0].contains("df -i"), "{node:?}");
        assert_eq!(node.problems[1..], ["NetworkProblem: text"]);
        assert_eq!(node.warnings, ["text"]);
    }
}
