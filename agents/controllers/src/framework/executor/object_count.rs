//! Counts objects through the API server, for object-count quota on resources without a synced cache.

use client::discovery::discover;
use client::kube::Client;
use serde_json::Value;

use crate::framework::action::Target;
use crate::framework::request::{RequestError, get};

/// Why the objects could not be counted.
#[derive(Debug, thiserror::Error)]
pub(super) enum CountError {
    #[error("namespaced resource {0:?} not found in discovery")]
    UnknownResource(String),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("response is not a list with a remainingItemCount")]
    Response,
}

/// Counts the objects of a resource such as `leases.coordination.k8s.io` in a namespace. Lists only one object
/// and relies on `remainingItemCount` for the rest.
pub(super) async fn count(client: &Client, group_resource: &str, namespace: &str) -> Result<i64, CountError> {
    let resources = discover(client).await.resources;
    let resource = resources
        .into_iter()
        .find(|resource| resource.is_namespaced && resource.group_resource() == group_resource)
        .ok_or_else(|| CountError::UnknownResource(group_resource.to_owned()))?;
    let path = Target::discovered(&resource, namespace, "").path();
    total(&get(client, &format!("{path}?limit=1")).await?)
}

/// Returns the size of a collection, given its first page.
fn total(list: &Value) -> Result<i64, CountError> {
    let items = list["items"].as_array().ok_or(CountError::Response)?;
    let listed = i64::try_from(items.len()).unwrap_or(i64::MAX);
    match &list["metadata"]["remainingItemCount"] {
        Value::Null if list["metadata"]["continue"].as_str().is_some_and(|more| !more.is_empty()) => {
            Err(CountError::Response)
        }
        remaining => Ok(listed.saturating_add(remaining.as_i64().unwrap_or(0))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn count_includes_remaining_item_count() {
        let check = |list: Value, expected: Option<i64>| assert_eq!(total(&list).ok(), expected, "{list}");
        check(json!({"items": []}), Some(0));
        check(json!({"items": [{}], "metadata": {"resourceVersion": "7"}}), Some(1));
        check(json!({"items": [{}], "metadata": {"continue": "c", "remainingItemCount": 4}}), Some(5));
        check(json!({"items": [{}], "metadata": {"continue": "c"}}), None);
        check(json!({"kind": "Status"}), None);
    }
}
