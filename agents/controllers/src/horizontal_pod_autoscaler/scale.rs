//! Scale targets that are read through their `scale` subresource, such as custom resources. The upstream
//! counterpart is `k8s.io/client-go/scale`.

use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use serde_json::Value;

use super::ScaleTarget;
use crate::framework::action::Target;

/// Returns the URL path of the target's Scale.
pub(super) fn path(target: &Target) -> String {
    format!("{}/scale", target.path())
}

/// Describes a target by its Scale. A missing selector selects no pods.
pub(super) fn scale_target(target: Target, scale: &Value) -> ScaleTarget {
    let replicas = scale["spec"]["replicas"].as_i64().and_then(|count| count.try_into().ok()).unwrap_or(0);
    ScaleTarget {
        target,
        replicas,
        selector: selector(scale["status"]["selector"].as_str().unwrap_or_default()),
    }
}

/// Parses the string form of a label selector.
fn selector(text: &str) -> LabelSelector {
    let mut is_in_set = false;
    let terms = text.split(|next| {
        is_in_set = next == '(' || (is_in_set && next != ')');
        next == ',' && !is_in_set
    });
    let requirements = terms.map(str::trim).filter(|term| !term.is_empty()).map(requirement).collect();
    LabelSelector { match_expressions: Some(requirements), match_labels: None }
}

fn requirement(term: &str) -> LabelSelectorRequirement {
    let operators = [("!=", "NotIn"), ("==", "In"), ("=", "In"), (" notin", "NotIn"), (" in", "In")];
    let binary = operators.into_iter().find_map(|(sign, operator)| Some((term.split_once(sign)?, operator)));
    let (key, operator, values) = match (binary, term.strip_prefix('!')) {
        (Some(((key, values), operator)), _) => {
            let values = values.trim_matches([' ', '(', ')']).split(',');
            (key, operator, Some(values.map(|value| value.trim().to_owned()).collect()))
        }
        (None, Some(key)) => (key, "DoesNotExist", None),
        (None, None) => (term, "Exists", None),
    };
    LabelSelectorRequirement { key: key.trim().to_owned(), operator: operator.to_owned(), values }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scale_gives_the_replicas_and_the_selector() {
        let target = Target::new("example.com/v1", "widgets", "ns", "a");
        assert_eq!(path(&target), "/apis/example.com/v1/namespaces/ns/widgets/a/scale");
        let scale = json!({"spec": {"replicas": 3}, "status": {"selector": "a=b,c notin (d, e),!f"}});
        let scaled = scale_target(target, &scale);
        assert_eq!(scaled.replicas, 3);
        let expected = json!([
            {"key": "a", "operator": "In", "values": ["b"]},
            {"key": "c", "operator": "NotIn", "values": ["d", "e"]},
            {"key": "f", "operator": "DoesNotExist"},
        ]);
        assert_eq!(json!(scaled.selector.match_expressions), expected);
    }
}
