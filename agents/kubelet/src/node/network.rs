//! Pod network setup on the node: IP forwarding, the CNI bridge configuration and routes to the pod CIDRs of
//! other nodes, comparable to flannel's `host-gw` backend.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Node;
use network::cni::{self, BridgeNetwork};
use network::{Links, Route, Subnet, sysctl};
use tokio::sync::Notify;

use crate::config::PodNetwork;
use crate::context::NodeContext;
use crate::cri::CriError;

/// Interval at which routes are reconciled even if no Node has changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);
/// The CNI network name, which also names the directory of its IP allocations.
const NETWORK_NAME: &str = "xebec";

/// Reconciles the pod network. Returns immediately if the network is managed externally.
pub(crate) async fn run(node: Arc<NodeContext>, nodes: Informer<Node>) {
    let PodNetwork::Bridge { bridge, mtu } = node.config.pod_network.clone() else { return };
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.on_change(move |_| notify.notify_one());
    let mut configured = None;
    loop {
        let pod_cidr = node.config.pod_cidr.or_else(|| {
            let me = nodes.get(&client::ObjectKey::new("", node.config.node_name.clone()))?;
            pod_cidr(&me)
        });
        let mut pause = RESYNC_INTERVAL;
        if let Some(pod_cidr) = pod_cidr {
            if configured != Some(pod_cidr) {
                let network = BridgeNetwork {
                    name: NETWORK_NAME.to_owned(),
                    bridge: bridge.clone(),
                    pod_cidr,
                    data_dir: node.config.cni_data_dir(),
                    mtu,
                };
                match configure(&node, &network).await {
                    Ok(()) => configured = Some(pod_cidr),
                    Err(error) => {
                        tracing::warn!(error, "failed to configure pod network");
                        pause = RETRY;
                    }
                }
            }
            if let Err(error) = sync_routes(&node, &nodes).await {
                tracing::warn!(error, "failed to sync routes to other nodes");
                pause = RETRY;
            }
        }
        tokio::select! {
            () = changed.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

async fn configure(node: &NodeContext, network: &BridgeNetwork) -> Result<(), String> {
    sysctl::set(None, "net.ipv4.ip_forward", "1").map_err(|error| format!("{error}"))?;
    let dir = node.config.cni_conf_dir();
    let changed = cni::write(&dir, network).map_err(|error| format!("{}: {error}", dir.display()))?;
    if changed {
        tracing::info!(pod_cidr = %network.pod_cidr, "configured pod network");
    }
    stop_sandboxes_outside(node, network.pod_cidr).await.map_err(|error| error.to_string())
}

/// Stops the sandboxes whose address is from an earlier pod CIDR of this node, which may now belong to another
/// one. Their pod workers then re-create them.
async fn stop_sandboxes_outside(node: &NodeContext, pod_cidr: Subnet) -> Result<(), CriError> {
    // A third-party CNI configuration may take precedence, and it has its own address ranges.
    let allocations = node.config.cni_data_dir().join(NETWORK_NAME);
    for sandbox in node.cri.sandboxes(&[]).await? {
        let status = node.cri.sandbox_status(&sandbox.id).await?.status;
        let ip = status.and_then(|status| status.network?.ip.parse::<Ipv4Addr>().ok());
        let is_stale = |ip: &Ipv4Addr| !pod_cidr.contains(*ip) && allocations.join(ip.to_string()).exists();
        if let Some(ip) = ip.filter(is_stale) {
            tracing::warn!(sandbox = sandbox.id, %ip, %pod_cidr, "pod CIDR changed; re-creating pod sandbox");
            node.cri.stop_sandbox(&sandbox.id).await?;
        }
    }
    Ok(())
}

async fn sync_routes(node: &NodeContext, nodes: &Informer<Node>) -> Result<(), String> {
    let links = Links::open(None).map_err(|error| error.to_string())?;
    let local: Vec<Subnet> = links
        .addresses()
        .await
        .map_err(|error| error.to_string())?
        .into_iter()
        .map(|address| address.subnet)
        .collect();
    let existing = links.routes().await.map_err(|error| error.to_string())?;
    let all = nodes.list();
    let others = all
        .iter()
        .filter(|other| other.metadata.name.as_deref() != Some(node.config.node_name.as_str()))
        .filter_map(|other| Some((pod_cidr(other)?, internal_ip(other)?)));
    let plan = routes(others.collect(), &local, &existing);
    for (destination, gateway) in plan.add {
        links.replace_route(destination, Some(gateway), None).await.map_err(|error| error.to_string())?;
    }
    for destination in plan.remove {
        links.delete_route(destination).await.map_err(|error| error.to_string())?;
    }
    if !plan.unreachable.is_empty() {
        return Err(format!("nodes {:?} are not on a directly connected network", plan.unreachable));
    }
    Ok(())
}

#[derive(Debug, Default, PartialEq, Eq)]
struct RoutePlan {
    add: Vec<(Subnet, Ipv4Addr)>,
    remove: Vec<Subnet>,
    /// Addresses of nodes that are not on a directly connected network.
    unreachable: Vec<Ipv4Addr>,
}

/// Computes the routes to add and the stale kubelet-owned routes to remove.
fn routes(others: BTreeMap<Subnet, Ipv4Addr>, local: &[Subnet], existing: &[Route]) -> RoutePlan {
    let mut plan = RoutePlan::default();
    for (destination, gateway) in &others {
        if !local.iter().any(|subnet| subnet.contains(*gateway)) {
            plan.unreachable.push(*gateway);
        } else if !existing
            .iter()
            .any(|r| r.ours && r.destination == *destination && r.gateway == Some(*gateway))
        {
            plan.add.push((*destination, *gateway));
        }
    }
    let stale = existing.iter().filter(|route| route.ours && !others.contains_key(&route.destination));
    plan.remove.extend(stale.map(|route| route.destination));
    plan
}

fn pod_cidr(node: &Node) -> Option<Subnet> {
    node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok()
}

fn internal_ip(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_routes_are_added_and_stale_routes_removed() {
        let subnet = |text: &str| text.parse::<Subnet>().expect("valid CIDR");
        let gateway = |last| Ipv4Addr::new(172, 30, 0, last);
        let route = |destination: &str, last, ours| Route {
            destination: subnet(destination),
            gateway: Some(gateway(last)),
            link: Some(2),
            ours,
        };
        let others = BTreeMap::from([
            (subnet("10.244.1.0/24"), gateway(2)),
            (subnet("10.244.2.0/24"), gateway(3)),
            (subnet("10.244.3.0/24"), Ipv4Addr::new(192, 0, 2, 1)),
        ]);
        let existing =
            [route("0.0.0.0/0", 1, false), route("10.244.1.0/24", 2, true), route("10.244.9.0/24", 9, true)];
        let plan = routes(others, &[subnet("172.30.0.4/16")], &existing);
        assert_eq!(plan.add, [(subnet("10.244.2.0/24"), gateway(3))]);
        assert_eq!(plan.remove, [subnet("10.244.9.0/24")]);
        assert_eq!(plan.unreachable, [Ipv4Addr::new(192, 0, 2, 1)]);
    }
}
