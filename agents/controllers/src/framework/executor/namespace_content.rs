//! Deletes the content of a namespace. The upstream counterpart is `pkg/controller/namespace/deletion`.
//!
//! Every attempt reads discovery afresh, so a kind that was registered a moment ago cannot be missed.

use client::discovery::{ApiResource, discover};
use client::kube::Client;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::framework::action::{ActionError, ContentReport, Target};
use crate::framework::request::{JSON, RequestError, send};

/// The number of objects listed per attempt. Any others are handled by the next attempt.
const PAGE_SIZE: usize = 500;
/// An attempt lists some 35 resources, or hundreds with CRDs. One after another on a busy master, that takes longer than
/// a test suite takes to delete the next namespaces, and the queue grows without bound.
const CONCURRENT_RESOURCES: usize = 8;

/// What is needed of a page. Whole objects can take a hundred times their size when they are decoded.
#[derive(Deserialize)]
struct Page {
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
struct Item {
    metadata: ItemMetadata,
}

#[derive(Deserialize)]
struct ItemMetadata {
    name: String,
    finalizers: Option<Vec<String>>,
}

/// Deletes all objects in `namespace`. Other kinds are deleted only once no pods remain, because pods depend on
/// them.
///
/// Fails only if the leader lease is lost. Other failures are recorded in the report and do not stop the
/// deletion of other resources.
pub(super) async fn delete_all(client: &Client, namespace: &str) -> Result<ContentReport, ActionError> {
    let pods = ApiResource {
        group: String::new(),
        version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        plural: "pods".to_owned(),
        is_namespaced: true,
        verbs: vec!["deletecollection".to_owned()],
    };
    let mut report = delete_resource(client, namespace, &pods).await?;
    if !report.is_empty() {
        return Ok(report);
    }
    let discovery = discover(client).await;
    report.discovery_failures.extend(discovery.failures.into_iter().map(|failure| failure.name));
    let mut deletions = Vec::new();
    for resource in &discovery.resources {
        if is_deletable(resource) && resource.group_resource() != pods.group_resource() {
            deletions.push(delete_resource(client, namespace, resource));
        }
    }
    let mut parts = stream::iter(deletions).buffered(CONCURRENT_RESOURCES);
    while let Some(part) = parts.try_next().await? {
        report.deletion_failures.extend(part.deletion_failures);
        report.remaining.extend(part.remaining);
        for (finalizer, count) in part.finalizers {
            *report.finalizers.entry(finalizer).or_default() += count;
        }
    }
    Ok(report)
}

fn is_deletable(resource: &ApiResource) -> bool {
    resource.is_namespaced && resource.supports(&["list", "delete"])
}

async fn delete_resource(
    client: &Client,
    namespace: &str,
    resource: &ApiResource,
) -> Result<ContentReport, ActionError> {
    let mut report = ContentReport::default();
    let target = |name: &str| Target::discovered(resource, namespace, name);
    let collection = target("").path();
    let is_deleted_at_once = resource.supports(&["deletecollection"]);
    let name = format!("{}.{}", resource.plural, resource.group);
    let Ok(before) = list(client, &collection, if is_deleted_at_once { 1 } else { PAGE_SIZE }).await else {
        report.deletion_failures.push(name);
        return Ok(report);
    };
    if before.is_empty() {
        return Ok(report);
    }
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background"});
    let paths = if is_deleted_at_once {
        vec![collection.clone()]
    } else {
        before.iter().map(|item| target(&item.metadata.name).path()).collect()
    };
    let mut failed = false;
    for path in paths {
        match send::<IgnoredAny>(client, Method::DELETE, &path, JSON, Some(&options)).await {
            Ok(_) | Err(RequestError::Status { code: 404, .. }) => {}
            Err(RequestError::Status { code: 412, .. }) => return Err(ActionError::Fenced),
            Err(_) => failed = true,
        }
    }
    let Ok(after) = list(client, &collection, PAGE_SIZE).await else {
        report.deletion_failures.push(name);
        return Ok(report);
    };
    if failed {
        report.deletion_failures.push(name.clone());
    }
    if !after.is_empty() {
        report.remaining.insert(name, after.len());
    }
    for finalizer in after.into_iter().flat_map(|item| item.metadata.finalizers.unwrap_or_default()) {
        *report.finalizers.entry(finalizer).or_default() += 1;
    }
    Ok(report)
}

async fn list(client: &Client, collection: &str, limit: usize) -> Result<Vec<Item>, RequestError> {
    let page: Page = send(client, Method::GET, &format!("{collection}?limit={limit}"), JSON, None).await?;
    Ok(page.items.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaced_resources_with_list_and_delete_are_deleted() {
        let check = |is_namespaced: bool, verbs: &[&str]| {
            is_deletable(&ApiResource {
                group: "apps".to_owned(),
                version: "v1".to_owned(),
                kind: "Deployment".to_owned(),
                plural: "deployments".to_owned(),
                is_namespaced,
                verbs: verbs.iter().map(|verb| (*verb).to_owned()).collect(),
            })
        };
        assert!(check(true, &["delete", "deletecollection", "list"]));
        assert!(!check(true, &["get", "update"]));
        assert!(!check(true, &["create"]));
        assert!(!check(false, &["delete", "list"]));
    }
}
