//! The keys under which kube-apiserver stores objects. The upstream counterparts are `DefaultStorageFactory` and
//! `SpecialDefaultResourcePrefixes` in `pkg/kubeapiserver`.

use apimachinery::GroupResource;

use crate::keys::ROOT;

pub(super) const DEFAULT_NAMESPACE: &str = "/registry/namespaces/default";
pub(super) const SERVICE_CIDR: &str = "/registry/servicecidrs/kubernetes";
pub(super) const SERVICE_IPS: &str = "/registry/ranges/serviceips";

/// The resources whose key segment is not their name, by group and resource.
const RENAMED: [(&str, &str, &str); 7] = [
    ("", "replicationcontrollers", "controllers"),
    ("", "endpoints", "services/endpoints"),
    ("", "nodes", "minions"),
    ("", "services", "services/specs"),
    ("networking.k8s.io", "ingresses", "ingress"),
    ("apiextensions.k8s.io", "customresourcedefinitions", "apiextensions.k8s.io/customresourcedefinitions"),
    ("apiregistration.k8s.io", "apiservices", "apiregistration.k8s.io/apiservices"),
];

/// The prefixes of keys that describe the old servers and their allocators. The last two are k3s's.
const BOOKKEEPING: [&str; 7] = [
    "/registry/ranges/",
    "/registry/masterleases/",
    "/registry/peerserverleases/",
    "/registry/health",
    "compact_rev_key",
    "/bootstrap/",
    "k3s/",
];

/// Returns the key prefix of all objects of a built-in resource.
pub(super) fn prefix(resource: &GroupResource) -> String {
    let renamed =
        RENAMED.iter().find(|(group, name, _)| *group == resource.group && *name == resource.resource);
    format!("{ROOT}{}/", renamed.map_or(resource.resource.as_str(), |(.., segment)| segment))
}

pub(super) fn is_bookkeeping(key: &str) -> bool {
    BOOKKEEPING.iter().any(|prefix| key.starts_with(prefix))
}
