//! Key layout in the store: `/registry/<group>/<plural>/[<namespace>/]<name>`.
//!
//! Every prefix ends in a slash, so listing namespace `ns1` never matches `ns10`. Keys parse unambiguously
//! because no component contains a slash (callers validate names).

use apimachinery::GroupResource;
use store_api::{Key, KeyRange};

/// Key segment of the core group, whose name is empty. It cannot collide: custom groups contain a dot, and
/// groups without one are reserved by Kubernetes.
const CORE: &str = "core";

/// Prefix of all object keys.
pub const ROOT: &str = "/registry/";

/// Returns the key prefix of all objects of a resource.
pub fn resource_prefix(resource: &GroupResource) -> String {
    let group = if resource.group.is_empty() { CORE } else { &resource.group };
    format!("{ROOT}{group}/{}/", resource.resource)
}

/// Returns the key prefix of a resource in `namespace`, or in all namespaces if it is empty.
pub fn collection_prefix(resource: &GroupResource, namespace: &str) -> String {
    let mut prefix = resource_prefix(resource);
    if !namespace.is_empty() {
        prefix.push_str(namespace);
        prefix.push('/');
    }
    prefix
}

/// Returns the key of an object. `namespace` is empty for cluster-scoped resources.
pub fn object_key(resource: &GroupResource, namespace: &str, name: &str) -> String {
    let mut key = collection_prefix(resource, namespace);
    key.push_str(name);
    key
}

/// Returns the key of a Namespace. For cluster-scoped objects `name` is empty and the key never exists.
pub(crate) fn namespace_key(name: &str) -> String {
    object_key(&GroupResource::new("", "namespaces"), "", name)
}

/// Returns the key that records the allocation of `item`, such as a cluster IP, from `range`.
pub fn allocation_key(range: &str, item: &str) -> String {
    format!("{ROOT}ranges/{range}/{item}")
}

/// Returns the key range of a collection.
pub fn collection_range(resource: &GroupResource, namespace: &str) -> KeyRange {
    KeyRange::prefix(collection_prefix(resource, namespace))
}

/// Returns the resource that an object's key belongs to.
pub(crate) fn resource_of(key: &[u8]) -> Option<GroupResource> {
    let (group, rest) = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?.split_once('/')?;
    Some(GroupResource::new(if group == CORE { "" } else { group }, rest.split_once('/')?.0))
}

/// Splits `key` into namespace and name, or returns `None` if it belongs to another resource. The namespace
/// is empty for cluster-scoped resources.
pub fn parse_object_key<'a>(resource: &GroupResource, key: &'a [u8]) -> Option<(&'a str, &'a str)> {
    split_object_key(&resource_prefix(resource), key)
}

/// Like [`parse_object_key`], given the resource's prefix.
pub fn split_object_key<'a>(prefix: &str, key: &'a [u8]) -> Option<(&'a str, &'a str)> {
    let rest = key.strip_prefix(prefix.as_bytes())?;
    let rest = std::str::from_utf8(rest).ok()?;
    Some(rest.split_once('/').unwrap_or(("", rest)))
}

/// Returns the smallest key greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Key {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_prefix_does_not_match_longer_names() {
        let pods = GroupResource::new("", "pods");
        assert_eq!(object_key(&pods, "ns1", "a"), "/registry/core/pods/ns1/a");
        assert!(collection_range(&pods, "ns1").contains(b"/registry/core/pods/ns1/a"));
        assert!(!collection_range(&pods, "ns1").contains(b"/registry/core/pods/ns10/a"));
        assert!(collection_range(&pods, "").contains(b"/registry/core/pods/ns10/a"));
        assert!(!collection_range(&pods, "").contains(b"/registry/core/podtemplates/ns/a"));
    }

    #[test]
    fn keys_round_trip() {
        let roles = GroupResource::new("rbac.authorization.k8s.io", "clusterroles");
        let key = object_key(&roles, "", "system:node");
        assert_eq!(parse_object_key(&roles, key.as_bytes()), Some(("", "system:node")));
        let pods = GroupResource::new("", "pods");
        assert_eq!(parse_object_key(&pods, b"/registry/core/pods/a/b"), Some(("a", "b")));
        assert_eq!(parse_object_key(&pods, key.as_bytes()), None);
    }
}
