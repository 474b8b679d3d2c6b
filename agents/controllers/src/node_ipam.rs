//! Node IPAM controller: allocates a pod CIDR to each node. The upstream counterpart is the range allocator
//! in `pkg/controller/nodeipam`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use client::{Informers, ObjectKey};
use ipnet::Ipv4Net;
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};

/// The delay of a sync, for each node of the cluster. A sync reads all nodes, so in a large cluster many new ones share one.
const DELAY_PER_NODE: Duration = Duration::from_micros(200);

/// The parameters of pod CIDR allocation.
#[derive(Clone, Debug)]
pub struct CidrConfig {
    /// The cluster CIDR that node CIDRs are allocated from.
    pub pods: Ipv4Net,
    /// The prefix length of a node CIDR.
    pub node_mask: u8,
    /// The Service CIDR, which node CIDRs must not overlap.
    pub reserved: Option<Ipv4Net>,
}

/// Creates the node IPAM controller. It uses a single key so that allocations are serialized.
/// It allocates nothing unless `pod_cidr` is an IPv4 CIDR that fits `node_mask`.
pub fn controller(informers: &Informers, pod_cidr: &str, node_mask: u8, service_cidr: &str) -> Runnable {
    let mut builder = Builder::new("cidrAllocator", informers);
    let config = parse_cidr(pod_cidr).filter(|pods| (pods.prefix_len()..=32).contains(&node_mask));
    if config.is_none() {
        tracing::warn!(
            pod_cidr,
            node_mask,
            "invalid pod CIDR or node mask; node CIDR allocation is disabled"
        );
    }
    let config = config.map(|pods| CidrConfig { pods, node_mask, reserved: parse_cidr(service_cidr) });
    let nodes = builder.cache::<Node>();
    builder.start_with_keys(|| vec![ObjectKey::default()]);
    let cached_nodes = nodes.clone();
    builder.on_change(&nodes, move |change, queue| {
        let needs_sync = change.new.as_ref().is_none_or(|node| pod_cidr_of(node).is_none());
        if needs_sync {
            queue.add_after(ObjectKey::default(), DELAY_PER_NODE.mul_f64(cached_nodes.count() as f64));
        }
    });
    let pending = Mutex::new(BTreeMap::new());
    builder.plan_with(move |_, _| match &config {
        Some(config) => plan(&nodes.list(), config, &mut pending.lock()).into(),
        None => Plan::default(),
    })
}

/// Parses an IPv4 CIDR and clears its host bits.
fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    text.parse().ok().as_ref().map(Ipv4Net::trunc)
}

fn overlaps(a: &Ipv4Net, b: &Ipv4Net) -> bool {
    a.contains(b) || b.contains(a)
}

fn pod_cidr_of(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.pod_cidr.as_deref().filter(|cidr| !cidr.is_empty())
}

/// Allocates the lowest free CIDR to each node that has none.
///
/// A UID precondition is sufficient, because `spec.podCIDR` is immutable once set and only this controller
/// sets it. `pending` reserves each planned CIDR by node name, because a patch that has timed out may still take effect.
pub fn plan(
    nodes: &[Arc<Node>],
    config: &CidrConfig,
    pending: &mut BTreeMap<String, Ipv4Net>,
) -> Vec<Action> {
    let taken: Vec<Ipv4Net> =
        nodes.iter().filter_map(|node| parse_cidr(pod_cidr_of(node)?)).chain(config.reserved).collect();
    // CIDRs of the configured size are looked up in a set; only others need an overlap check.
    let same_size: BTreeSet<Ipv4Net> =
        taken.iter().filter(|range| range.prefix_len() == config.node_mask).copied().collect();
    let other_sizes: Vec<Ipv4Net> =
        taken.into_iter().filter(|range| range.prefix_len() != config.node_mask).collect();
    let is_free = |subnet: &Ipv4Net| {
        !same_size.contains(subnet) && !other_sizes.iter().any(|range| overlaps(range, subnet))
    };
    let unallocated = nodes.iter().filter(|node| pod_cidr_of(node).is_none());
    let names: BTreeSet<String> = unallocated.clone().map(|node| node.name_any()).collect();
    pending.retain(|name, subnet| names.contains(name) && is_free(subnet));
    let reserved: BTreeSet<Ipv4Net> = pending.values().copied().collect();
    let subnets = config.pods.subnets(config.node_mask).into_iter().flatten();
    let mut free = subnets.filter(|subnet| is_free(subnet) && !reserved.contains(subnet));
    let allocate = |node: &Node| {
        let Some(range) = pending.get(&node.name_any()).copied().or_else(|| free.next()) else {
            let message = format!("Node {} status is now: CIDRNotAvailable", node.name_any());
            return Action::normal(node, "CIDRNotAvailable", message);
        };
        pending.insert(node.name_any(), range);
        let spec = json!({"podCIDR": range.to_string(), "podCIDRs": [range.to_string()]});
        Action::patch(node, "", json!({"metadata": {"uid": node.metadata.uid}, "spec": spec}))
    };
    let waiting = unallocated.map(Arc::as_ref).filter(|node| node.metadata.deletion_timestamp.is_none());
    Vec::from_iter(Action::per_object(waiting.map(allocate).map(|action| vec![action])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{flatten, typed};

    fn check(pods: &str, mask: u8, reserved: &str, nodes: &[Option<&str>], expected: &[&str]) {
        let nodes: Vec<Arc<Node>> = nodes
            .iter()
            .enumerate()
            .map(|(index, cidr)| {
                typed(json!({
                    "metadata": {"name": format!("n{index}"), "uid": "u"}, "spec": {"podCIDR": cidr},
                }))
            })
            .collect();
        let pods = parse_cidr(pods).expect("valid CIDR");
        let config = CidrConfig { pods, node_mask: mask, reserved: parse_cidr(reserved) };
        let planned = plan(&nodes, &config, &mut BTreeMap::new());
        let allocated: Vec<String> = flatten(planned)
            .iter()
            .map(|action| match action {
                Action::Patch { patch, .. } => patch["spec"]["podCIDR"].as_str().unwrap_or("").to_owned(),
                _ => "none".to_owned(),
            })
            .collect();
        assert_eq!(allocated, expected);
    }

    #[test]
    fn nodes_get_the_lowest_free_cidr() {
        check("10.244.0.0/16", 24, "10.96.0.0/16", &[None, None], &["10.244.0.0/24", "10.244.1.0/24"]);
        check("10.244.0.0/16", 24, "", &[Some("10.244.0.0/24"), None], &["10.244.1.0/24"]);
        check("10.244.0.0/16", 24, "", &[Some("10.244.0.0/23"), None], &["10.244.2.0/24"]);
        check("10.0.0.0/8", 24, "10.0.0.0/16", &[None], &["10.1.0.0/24"]);
        check("10.244.0.0/23", 24, "", &[None, None, None], &["10.244.0.0/24", "10.244.1.0/24", "none"]);
    }
}
