//! Attach limits: a CSI driver can attach only as many volumes to a node as its CSINode says. The upstream
//! counterpart is the `NodeVolumeLimits` plugin.

use std::collections::BTreeSet;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::Pod;
use client::volume_claims::claim_names;

use crate::plugins::node_fit::FilterFailure;
use crate::snapshot::{Attachments, CsiVolume, NodeView};

/// Returns why `node` cannot take the pod's volumes, if it cannot.
pub fn failure(pod: &Pod, node: &NodeView, attachments: &dyn Attachments) -> Option<FilterFailure> {
    let volumes_of = |pod: &Pod| -> Vec<CsiVolume> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        claim_names(pod)
            .into_iter()
            .filter_map(|name| attachments.volume_of(&ObjectKey::new(namespace, name)))
            .collect()
    };
    let name = node.node.metadata.name.as_deref()?;
    let mut wanted = volumes_of(pod);
    if let Some(CsiVolume { driver, .. }) =
        wanted.iter().find(|volume| attachments.is_missing(name, &volume.driver))
    {
        return Some(FilterFailure::resolvable(format!("{driver} CSI driver is not installed on the node")));
    }
    wanted.retain(|volume| attachments.limit(name, &volume.driver).is_some());
    if wanted.is_empty() {
        return None;
    }
    let mut all: BTreeSet<CsiVolume> = node
        .pods
        .iter()
        .filter(|pod| pod.has_claims)
        .flat_map(|pod| volumes_of(pod))
        .chain(attachments.attached(name))
        .collect();
    // A volume that the node already has needs no slot, even if the node is over its limit.
    wanted.retain(|volume| all.insert(volume.clone()));
    let drivers: BTreeSet<&String> = wanted.iter().map(|volume| &volume.driver).collect();
    let is_exceeded = |driver: &String| {
        attachments
            .limit(name, driver)
            .is_some_and(|limit| all.iter().filter(|volume| volume.driver == *driver).count() > limit)
    };
    drivers.into_iter().any(is_exceeded).then(|| FilterFailure::resolvable("node(s) exceed max volume count"))
}
