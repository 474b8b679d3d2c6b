//! Formatting and comparison of the amounts in a ResourceQuota's status.

use std::collections::BTreeMap;

use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::pod_resources::amounts;

fn is_cpu(name: &str) -> bool {
    matches!(name, "cpu" | "requests.cpu" | "limits.cpu")
}

/// Formats an amount as a quantity: CPU in cores or millicores, bytes in the largest exact binary unit.
///
/// For example, 500 of `requests.cpu` is `500m`, and 134217728 of `requests.memory` is `128Mi`.
pub fn to_quantity(name: &str, amount: i64) -> Quantity {
    if is_cpu(name) {
        let text = if amount % 1000 == 0 { (amount / 1000).to_string() } else { format!("{amount}m") };
        return Quantity(text);
    }
    let in_bytes = ["memory", "storage"].iter().any(|end| name.ends_with(end)) || name.contains("hugepages-");
    let mut rest = amount;
    let mut unit = "";
    for next in ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"] {
        if !in_bytes || rest == 0 || rest % 1024 != 0 {
            break;
        }
        (rest, unit) = (rest / 1024, next);
    }
    Quantity(format!("{rest}{unit}"))
}

/// Returns whether two resource lists are numerically equal.
pub fn same_amounts(a: &BTreeMap<String, Quantity>, b: &BTreeMap<String, Quantity>) -> bool {
    amounts(a) == amounts(b)
}
