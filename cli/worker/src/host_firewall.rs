//! Says what a worker needs from the host's firewall.

use cluster::components::{Component, Components};
use kubelet::{KubeletConfig, PodNetwork};
use proxy::ProxyConfig;
use proxy::firewall::{Bridge, Config, Port};

/// Returns the firewall configuration of a worker with these components.
pub(crate) fn config(components: &Components, kubelet: &KubeletConfig, proxy: &ProxyConfig) -> Config {
    let bridge = match &kubelet.pod_network {
        PodNetwork::Bridge { bridge, .. } => Some(Bridge::Pods(bridge.clone())),
        PodNetwork::External => None,
    };
    let has_remote_master = proxy.api_servers.iter().any(|server| *server.ip() != kubelet.node_ip);
    Config {
        bridge,
        cidr: proxy.pod_cidr,
        address: kubelet.node_ip,
        ports: vec![Port {
            number: kubelet.server.port,
            listener: "the kubelet",
            is_needed: has_remote_master,
        }],
        adds_rules: components.has(Component::FirewallRules),
    }
}
