//! Quota usage of a ResourceClaim. Its devices also count as the extended resources of their class, so that a limit on
//! `requests.example.com/gpu` cannot be bypassed with a claim.

use serde_json::Value;

use crate::json::{items, text};
use crate::list::{Amount, ResourceList};
use crate::quantity::{Quantity, QuantityFormat};

/// The group-qualified resource of claims.
pub const CLAIMS: &str = "resourceclaims.resource.k8s.io";
/// Followed by its name, the extended resource that every DeviceClass provides.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// The most devices that one claim can get, and so what a request for all devices is charged.
pub const DEVICES_MAX: usize = 32;
/// After the name of a class, the quota resource of its devices.
pub(super) const CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// Returns the usage of a claim's devices. `extended_name` looks up the `extendedResourceName` of a class.
/// `pod_usage` has already been charged, to the pod whose extended resources the claim provides.
pub fn usage(
    claim: &Value,
    extended_name: impl Fn(&str) -> Option<String>,
    pod_usage: &ResourceList,
) -> ResourceList {
    let mut usage = ResourceList::new();
    for request in items(&claim["spec"]["devices"]["requests"]) {
        // Any one of the alternatives may be chosen.
        let mut worst = ResourceList::new();
        for option in items(&request["firstAvailable"]).iter().chain(request.get("exactly")) {
            let class = text(&option["deviceClassName"]);
            let count = match text(&option["allocationMode"]) {
                "All" => DEVICES_MAX as i64,
                _ => option["count"].as_i64().unwrap_or(1),
            };
            let count = Quantity::from_i64(count, QuantityFormat::DecimalSi);
            let mut names =
                vec![format!("{class}{CLASS_SUFFIX}"), format!("requests.{CLASS_RESOURCE_PREFIX}{class}")];
            names.extend(extended_name(class).map(|name| format!("requests.{name}")));
            worst.raise_to(&names.into_iter().map(|name| (name, count)).collect());
        }
        usage.accumulate(&worst);
    }
    for (name, amount) in &mut usage {
        if let Some(charged) = pod_usage.get(name) {
            *amount = amount.sub(charged).max(Quantity::default());
        }
    }
    usage
}
