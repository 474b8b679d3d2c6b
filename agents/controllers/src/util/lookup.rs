//! Indexed lookups in informer caches, so that a sync does not examine every pod. They return candidates, sorted
//! by namespace and name, and the caller applies its own conditions. The upstream counterparts are the indexers
//! in `pkg/controller/controller_utils.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::Informer;
use client::informer::{Index, IndexValue, Kind};
use client::k8s_openapi::api::core::v1::Pod;
use client::kube::ResourceExt;
use client::volume_claims::claim_names;

use crate::util::pod::node_name;

/// Returns the pods that are bound to a node.
pub fn pods_on_node(pods: &Informer<Pod>, node: &str) -> Vec<Arc<Pod>> {
    let index = Index { name: "node", values: |pod: &Pod| vec![IndexValue::of(node_name(pod))] };
    pods.find(&index, None, &[IndexValue::of(node)])
}

/// Returns the pods that have a volume backed by a claim.
pub fn pods_with_claim(pods: &Informer<Pod>, namespace: &str, claim: &str) -> Vec<Arc<Pod>> {
    let index =
        Index { name: "claim", values: |pod: &Pod| claim_names(pod).iter().map(IndexValue::of).collect() };
    pods.find(&index, Some(namespace), &[IndexValue::of(claim)])
}

/// Returns the objects whose controller has this name, or with `None` those that have no controller.
pub fn controlled_by<K: Kind>(
    objects: &Informer<K>,
    namespace: &str,
    controller: Option<&str>,
) -> Vec<Arc<K>> {
    let values = |object: &K| {
        let controller = object.owner_references().iter().find(|owner| owner.controller == Some(true));
        vec![IndexValue::of(controller.map(|owner| owner.name.as_str()))]
    };
    objects.find(&Index { name: "controller", values }, Some(namespace), &[IndexValue::of(controller)])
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
    let index =
        Index { name: "label", values: |object: &K| object.labels().iter().map(IndexValue::of).collect() };
    objects.find(&index, Some(namespace), &wanted)
}
