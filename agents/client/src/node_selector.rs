//! Node selector matching. The upstream counterpart is
//! `k8s.io/component-helpers/scheduling/corev1/nodeaffinity`.

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};

/// Returns whether any term of the selector matches the node.
pub fn matches(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, node))
}

/// Returns whether the node meets all requirements of a term. An empty term matches nothing.
pub fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key).map(String::as_str);
    let field = |key: &str| node.metadata.name.as_deref().filter(|_| key == "metadata.name");
    expressions.iter().all(|requirement| holds(requirement, label(&requirement.key)))
        && fields.iter().all(|requirement| holds(requirement, field(&requirement.key)))
}

fn holds(requirement: &NodeSelectorRequirement, found: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let is_listed = || found.is_some_and(|found| values.iter().any(|value| value == found));
    let number = |text: &str| text.parse::<i64>().ok();
    let compared = || Some((number(found?)?, number(values.first()?)?));
    match requirement.operator.as_str() {
        "In" => is_listed(),
        "NotIn" => !is_listed(),
        "Exists" => found.is_some(),
        "DoesNotExist" => found.is_none(),
        "Gt" => compared().is_some_and(|(found, bound)| found > bound),
        "Lt" => compared().is_some_and(|(found, bound)| found < bound),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn operators_match_labels_and_fields() {
        let node: Node = serde_json::from_value(
            json!({"metadata": {"name": "n", "labels": {"disk": "ssd", "size": "4"}}}),
        )
        .expect("a Node");
        let check = |key: &str, operator: &str, values: &[&str], expected: bool| {
            let term = json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
            let term = serde_json::from_value(term).expect("a term");
            assert_eq!(term_matches(&term, &node), expected, "{key} {operator} {values:?}");
        };
        check("disk", "In", &["ssd", "nvme"], true);
        check("disk", "In", &["tape"], false);
        check("none", "In", &["ssd"], false);
        check("disk", "NotIn", &["tape"], true);
        check("none", "NotIn", &["tape"], true);
        check("disk", "Exists", &[], true);
        check("disk", "DoesNotExist", &[], false);
        check("size", "Gt", &["3"], true);
        check("size", "Lt", &["3"], false);
        check("disk", "Gt", &["3"], false);
        let by_name = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]});
        assert!(term_matches(&serde_json::from_value(by_name).expect("a term"), &node));
        assert!(!term_matches(&NodeSelectorTerm::default(), &node));
    }
}
