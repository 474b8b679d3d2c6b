//! Local APIServices for the group-versions in the catalog. They are informational: routing does not depend on
//! them. The upstream counterparts are the `autoregister` and `crdregistration` controllers.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use apimachinery::{ApiError, object};
use futures::stream::{self, StreamExt, TryStreamExt};
use kinds::{Catalog, Kind};
use registry::Registry;
use serde_json::{Value, json};

use super::availability;
use crate::writer::{API_SERVICES, Writer};

/// Marks an APIService as registered at startup (`onstart`) or for as long as a CRD serves it (`true`).
const MANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Number of concurrent creates, which share the store's group commits.
const CONCURRENCY: usize = 32;

/// Group and version priorities of the built-in APIServices.
const PRIORITIES: [(&str, u32, u32); 21] = [
    ("v1.", 18000, 1),
    ("v1.apps", 17800, 15),
    ("v1.events.k8s.io", 17750, 15),
    ("v1.authentication.k8s.io", 17700, 15),
    ("v1.authorization.k8s.io", 17600, 15),
    ("v1.autoscaling", 17500, 15),
    ("v2.autoscaling", 17500, 30),
    ("v1.batch", 17400, 15),
    ("v1.certificates.k8s.io", 17300, 15),
    ("v1.networking.k8s.io", 17200, 15),
    ("v1.policy", 17100, 15),
    ("v1.rbac.authorization.k8s.io", 17000, 15),
    ("v1.storage.k8s.io", 16800, 15),
    ("v1.apiextensions.k8s.io", 16700, 15),
    ("v1.admissionregistration.k8s.io", 16700, 15),
    ("v1.scheduling.k8s.io", 16600, 15),
    ("v1.coordination.k8s.io", 16500, 15),
    ("v1.node.k8s.io", 16300, 15),
    ("v1.discovery.k8s.io", 16200, 15),
    ("v1.resource.k8s.io", 16200, 21),
    ("v1.flowcontrol.apiserver.k8s.io", 16100, 21),
];

/// Returns the first kind of each group-version, by the name of its APIService.
fn served(catalog: &Catalog) -> BTreeMap<String, &Kind> {
    let kinds = catalog.kinds().iter().rev().filter(|kind| kind.gvk.group != API_SERVICES.0);
    kinds.map(|kind| (format!("{}.{}", kind.gvk.version, kind.gvk.group), kind.as_ref())).collect()
}

fn local_service(name: &str, kind: &Kind) -> Value {
    let priorities = PRIORITIES.into_iter().find(|(known, ..)| *known == name);
    let (_, group, version) = priorities.unwrap_or(("", 1000, 100));
    let mut service = json!({
        "metadata": {"name": name, "labels": {MANAGED_LABEL: if kind.is_builtin() { "onstart" } else { "true" }}},
        "spec": {"version": kind.gvk.version, "groupPriorityMinimum": group, "versionPriority": version},
    });
    if !kind.gvk.group.is_empty() {
        service["spec"]["group"] = json!(kind.gvk.group);
    }
    service
}

/// Creates the missing APIServices of either the built-in or the custom group-versions.
pub(super) async fn create_missing(
    registry: &Registry,
    existing: &[Arc<Value>],
    is_builtin: bool,
) -> Result<(), ApiError> {
    let (writer, catalog) = (Writer::new(registry, API_SERVICES)?, registry.catalog().snapshot());
    let existing: HashSet<&str> = existing.iter().map(|service| object::name(service)).collect();
    let mut creates = Vec::new();
    for (name, kind) in served(&catalog) {
        if kind.is_builtin() == is_builtin && !existing.contains(name.as_str()) {
            creates.push(writer.create(local_service(&name, kind)));
        }
    }
    stream::iter(creates).buffer_unordered(CONCURRENCY).try_collect().await
}

/// Makes the APIServices of custom group-versions follow the catalog, and marks local ones as available.
pub(super) async fn sync(registry: &Registry, existing: &[Arc<Value>]) -> Result<(), ApiError> {
    let (writer, catalog) = (Writer::new(registry, API_SERVICES)?, registry.catalog().snapshot());
    let served = served(&catalog);
    for service in existing.iter().filter(|service| service["spec"]["service"].is_null()) {
        let is_obsolete = object::label(service, MANAGED_LABEL) == Some("true")
            && !served.contains_key(object::name(service))
            && object::deletion_timestamp(service).is_none();
        if is_obsolete {
            writer.delete(service).await?;
        } else if service["status"]["conditions"][0]["reason"] != "Local" {
            availability::report(registry, service, &availability::Condition::local()).await?;
        }
    }
    create_missing(registry, existing, false).await
}
