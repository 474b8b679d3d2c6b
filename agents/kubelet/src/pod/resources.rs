//! Reads requests and limits from a pod spec as integers. Quantity parsing is done by [`client::quantity`].

use client::k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use client::quantity;

/// Parses a quantity such as `250m` or `1Gi` into milli-units, rounded up.
pub(crate) fn milli_value(text: &str) -> Option<i128> {
    quantity::parse(text).map(|quantity| quantity.millis().into())
}

/// Parses a quantity into whole units, rounded up.
pub(crate) fn value(text: &str) -> Option<i128> {
    quantity::parse(text).map(|quantity| quantity.value().into())
}

/// Formats a byte count as a binary quantity, such as `50Mi`.
pub(crate) fn binary(bytes: u64) -> String {
    quantity::format_bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}

/// Returns whether any container has an ephemeral storage limit.
pub(crate) fn has_storage_limit(pod: &Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    containers
        .filter_map(|container| container.resources.as_ref()?.limits.as_ref())
        .any(|limits| limits.contains_key("ephemeral-storage"))
}

/// Returns a request or, with `limits`, a limit: CPU in millicores, other resources in whole units.
pub(crate) fn amount(resources: Option<&ResourceRequirements>, limits: bool, name: &str) -> Option<i128> {
    let resources = resources?;
    let list = if limits { resources.limits.as_ref() } else { resources.requests.as_ref() }?;
    let text = &list.get(name)?.0;
    if name == "cpu" { milli_value(text) } else { value(text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_their_upstream_values() {
        for (text, milli) in [
            ("250m", 250),
            ("1", 1000),
            ("0.5", 500),
            ("1Ki", 1_024_000),
            ("2e3", 2_000_000),
            ("1.5Gi", 1_610_612_736_000),
            ("100n", 1),
            ("-1", -1000),
        ] {
            assert_eq!(milli_value(text), Some(milli), "{text}");
        }
        assert_eq!(milli_value("x"), None);
        assert_eq!(milli_value("1Q"), None);
        assert_eq!(value("100m"), Some(1));
        assert_eq!([0, 1536, 52_428_800].map(binary), ["0", "1536", "50Mi"]);
        assert_eq!(binary(3 << 30), "3Gi");
    }
}
