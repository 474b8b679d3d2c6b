//! Indexed lookups in informer caches, so that a sync does not examine every pod. They return candidates, sorted
//! by namespace and name, and the caller applies its own conditions. The upstream counterparts are the indexers
//! in `pkg/controller/controller_utils.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::informer::{Index, IndexValue, Kind};
use client::k8s_openapi::api::core::v1::{Node, Pod, Taint};
use client::kube::ResourceExt;
use client::volume_claims::claim_names;
use client::{Informer, ObjectKey};

use crate::util::pod::node_name;

/// Pods by the name of their node, which is empty before they are bound.
pub const BY_NODE: Index<Pod> = Index { name: "node", values: |pod| vec![IndexValue::of(node_name(pod))] };
const BY_CLAIM: Index<Pod> =
    Index { name: "claim", values: |pod| claim_names(pod).iter().map(IndexValue::of).collect() };

fn by_controller<K: Kind>() -> Index<K> {
    let values = |object: &K| {
        let controller = object.owner_references().iter().find(|owner| owner.controller == Some(true));
        vec![IndexValue::of(controller.map(|owner| owner.name.as_str()))]
    };
    Index { name: "controller", values }
}

fn by_label<K: Kind>() -> Index<K> {
    Index { name: "label", values: |object| object.labels().iter().map(IndexValue::of).collect() }
}

/// Adds the indexes of these lookups while the cache is empty. Building one later would decode every pod.
pub fn index_pods(pods: &Informer<Pod>) {
    for index in [BY_NODE, BY_CLAIM, by_controller(), by_label()] {
        pods.add_index(&index);
    }
}

/// Returns the keys of the objects that `is_wanted` accepts. It reads the whole cache.
pub fn keys_where<K: Kind>(objects: &Informer<K>, is_wanted: fn(&K) -> bool) -> Vec<ObjectKey> {
    let objects = objects.list();
    objects.iter().filter(|object| is_wanted(object)).map(|object| ObjectKey::of(object.as_ref())).collect()
}

/// Returns the taints of a node.
pub fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

/// Returns the pods that are bound to a node.
pub fn pods_on_node(pods: &Informer<Pod>, node: &str) -> Vec<Arc<Pod>> {
    pods.find(&BY_NODE, None, &[IndexValue::of(node)])
}

/// Returns the pods that have a volume backed by a claim.
pub fn pods_with_claim(pods: &Informer<Pod>, namespace: &str, claim: &str) -> Vec<Arc<Pod>> {
    pods.find(&BY_CLAIM, Some(namespace), &[IndexValue::of(claim)])
}

/// Returns the objects whose controller has this name, or with `None` those that have no controller.
pub fn controlled_by<K: Kind>(
    objects: &Informer<K>,
    namespace: &str,
    controller: Option<&str>,
) -> Vec<Arc<K>> {
    objects.find(&by_controller(), Some(namespace), &[IndexValue::of(controller)])
}

/// Returns the objects that have all of `labels`.
pub fn with_labels<K: Kind>(
    objects: &Informer<K>,
    namespace: &str,
    labels: Option<&BTreeMap<String, String>>,
) -> Vec<Arc<K>> {
    let wanted: Vec<IndexValue> = labels.into_iter().flatten().map(IndexValue::of).collect();
    if wanted.is_empty() {
        return objects.list_in(namespace);
    }
    objects.find(&by_label(), Some(namespace), &wanted)
}
