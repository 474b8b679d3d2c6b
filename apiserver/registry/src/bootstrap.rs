//! Bootstrap objects: the system namespaces, the default RBAC policy, the `kubernetes` and `kube-dns`
//! Services, the default ServiceCIDR and the default StorageClass. The upstream counterparts are the
//! post-start hooks and controllers in `pkg/controlplane`.
//!
//! Bootstrap runs at every start. Existing objects are left unchanged, except that default roles and bindings
//! are reconciled to gain the rules of a newer release. The StorageClass is created only once, so an
//! administrator can delete it permanently. The system namespaces and the `kubernetes` Service are recreated
//! when deleted.

pub mod flow_control;

use apimachinery::{ApiError, object, time};
use auth::bootstrap_policy::{Reconciled, reconcile};
use futures::stream::{self, StreamExt, TryStreamExt};
use kinds::Kind;
use serde_json::{Value, json};

use crate::admission::NoAdmission;
use crate::codec::StoredObject;
use crate::convert;
use crate::keys;
use crate::options::{DeleteOptions, ReadAt};
use crate::registry::{Registry, RequestContext, key_of};
use crate::update::{Update, UpdatePart};

/// Maximum number of concurrent creates. Concurrent writes share the store's group commits.
const CONCURRENCY: usize = 64;

/// Creates the missing bootstrap objects and any additional `objects`. `port` is the port the API server
/// listens on.
pub async fn bootstrap(
    registry: &Registry,
    port: u16,
    has_local_path: bool,
    mut objects: Vec<Value>,
) -> Result<(), ApiError> {
    registry.barrier(ReadAt::Newest).await?;
    // `kube-system` is created after the StorageClass, so its presence means that the class was already
    // created once.
    if has_local_path && !has_namespace(registry, "kube-system")? {
        create_missing(registry, vec![storage_class()]).await?;
    }
    create_missing(registry, namespaces()).await?;
    objects.push(kubernetes_service(registry, port));
    objects.push(service_cidr(registry));
    objects.extend(auth::bootstrap_policy());
    create_missing(registry, objects).await?;
    match create_missing(registry, dns_service(registry).into_iter().collect()).await {
        // The DNS address is already allocated, either by another master or to an imported Service.
        Err(error) if error.code == 422 => {}
        created => created?,
    }
    flow_control::ensure_defaults(registry).await?;
    flow_control::update_conditions(registry, &flow_control::Configuration::read(registry)?).await?;
    mark_service_cidr_ready(registry).await
}

/// Recreates the system namespaces and the `kubernetes` Service (which `kubectl delete all --all` removes) if
/// they are missing. Costs one local read per object when nothing is missing.
pub async fn restore(registry: &Registry, port: u16) -> Result<(), ApiError> {
    let mut objects = namespaces();
    objects.push(kubernetes_service(registry, port));
    create_missing(registry, objects).await
}

fn has_namespace(registry: &Registry, name: &str) -> Result<bool, ApiError> {
    Ok(registry.read_local(&keys::namespace_key(name))?.is_some())
}

fn context(registry: &Registry, verb: &str) -> RequestContext {
    registry.own_context(verb, "xebec-bootstrap")
}

async fn create_missing(registry: &Registry, objects: Vec<Value>) -> Result<(), ApiError> {
    let context = &context(registry, "create");
    stream::iter(objects)
        .map(|object| async move { create_one(registry, context, object).await })
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
}

async fn create_one(registry: &Registry, context: &RequestContext, object: Value) -> Result<(), ApiError> {
    let (api_version, kind) = (object::api_version(&object), object::kind(&object));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let catalog = registry.catalog().snapshot();
    let Some(kind) = catalog.kind(group, version, kind) else {
        return Err(ApiError::internal(format_args!(
            "cannot bootstrap unknown kind {kind} in {api_version}"
        )));
    };
    let namespace = object::namespace(&object).to_owned();
    if let Some(found) = registry.read_local(&key_of(kind, &namespace, object::name(&object)))? {
        if kind.gvk.group != auth::rbac::GROUP {
            return Ok(());
        }
        let existing = convert::decode(kind, &StoredObject::from_kv(&found)).await?;
        match reconcile(&existing, &object) {
            Reconciled::Unchanged => return Ok(()),
            Reconciled::Update(_) => return reconcile_one(registry, context, kind, &object).await,
            Reconciled::Recreate => {
                let options = DeleteOptions {
                    uid: Some(object::uid(&existing).to_owned()),
                    ..DeleteOptions::default()
                };
                let name = object::name(&object);
                let deleted = registry.delete(context, kind, &namespace, name, &options, &NoAdmission).await;
                if let Err(error) = deleted
                    && !matches!(error.code, 404 | 409)
                {
                    return Err(error);
                }
            }
        }
    }
    match registry.create(context, kind, &namespace, object, &NoAdmission).await {
        Ok(_) => Ok(()),
        // Another master created it first.
        Err(error) if error.code == 409 => Ok(()),
        Err(error) => Err(error),
    }
}

/// Adds the missing rules or subjects to a default role or binding. Safe to run on several masters
/// concurrently.
async fn reconcile_one(
    registry: &Registry,
    context: &RequestContext,
    kind: &Kind,
    expected: &Value,
) -> Result<(), ApiError> {
    let change = |current: &Value| {
        Ok(match reconcile(current, expected) {
            Reconciled::Update(merged) => merged,
            Reconciled::Unchanged | Reconciled::Recreate => current.clone(),
        })
    };
    let update = Update {
        namespace: object::namespace(expected),
        name: object::name(expected),
        subresource: "",
        part: UpdatePart::Main,
        change: &change,
    };
    match registry.update(context, kind, &update, &NoAdmission).await {
        Ok(_) => Ok(()),
        Err(error) if error.code == 404 => Ok(()),
        Err(error) => Err(error),
    }
}

fn namespaces() -> Vec<Value> {
    ["kube-system", "default", "kube-public", "kube-node-lease"]
        .map(|name| {
            json!({
                "apiVersion": "v1", "kind": "Namespace",
                "metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}},
                "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"},
            })
        })
        .to_vec()
}

/// Returns the default StorageClass. The embedded local-path provisioner backs its volumes with directories
/// on the node of the first consuming Pod.
fn storage_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {
            "name": "local-path",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        },
        "provisioner": "xebec.io/local-path", "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    })
}

fn kubernetes_service(registry: &Registry, port: u16) -> Value {
    let address = registry.service_ranges.first_address().to_string();
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": "kubernetes", "namespace": "default",
            "labels": {"component": "apiserver", "provider": "kubernetes"},
        },
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address],
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "sessionAffinity": "None",
            "internalTrafficPolicy": "Cluster",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}],
        },
    })
}

/// Returns the `kube-dns` Service. Each node serves the cluster DNS address locally and does not need it, but
/// third-party charts refer to it by name as their resolver.
fn dns_service(registry: &Registry) -> Option<Value> {
    let address = registry.service_ranges.dns_address()?;
    Some(json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kube-dns", "namespace": "kube-system", "labels": {"k8s-app": "kube-dns"}},
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address],
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "sessionAffinity": "None",
            "internalTrafficPolicy": "Cluster",
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ],
        },
    }))
}

const SERVICE_CIDR: &str = "kubernetes";

fn service_cidr(registry: &Registry) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": SERVICE_CIDR},
        "spec": {"cidrs": [registry.service_ranges.cidr.to_string()]},
    })
}

/// Sets the `Ready` condition on the default ServiceCIDR. This is a separate write because create drops the
/// status.
async fn mark_service_cidr_ready(registry: &Registry) -> Result<(), ApiError> {
    let catalog = registry.catalog().snapshot();
    let Some(kind) = catalog.stored_kind("networking.k8s.io", "servicecidrs") else { return Ok(()) };
    let since = time::format_time(registry.now().as_second());
    let change = |current: &Value| {
        let mut ready = current.clone();
        if current["status"]["conditions"].as_array().is_none_or(Vec::is_empty) {
            ready["status"] = json!({"conditions": [{
                "type": "Ready", "status": "True", "lastTransitionTime": since, "reason": "",
                "message": "Kubernetes default Service CIDR is ready",
            }]});
        }
        Ok(ready)
    };
    let update = Update {
        namespace: "",
        name: SERVICE_CIDR,
        subresource: "status",
        part: UpdatePart::Status,
        change: &change,
    };
    match registry.update(&context(registry, "update"), kind, &update, &NoAdmission).await {
        Ok(_) => Ok(()),
        Err(error) if error.code == 404 => Ok(()),
        Err(error) => Err(error),
    }
}
