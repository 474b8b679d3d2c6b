//! Reports the master's ports that the host's firewall has closed, with the commands that open them.

use anyhow::Result;
use cluster::bootstrap::master_config::MasterConfig;
use component_base::Health;
use proxy::firewall::{Config, Firewall, Port};
use tokio_util::task::AbortOnDropHandle;

/// Checks the firewall whenever it changes, until the result is dropped. Only root can read a firewall.
pub(crate) fn start(config: &MasterConfig, health: &Health) -> Result<Option<AbortOnDropHandle<()>>> {
    // Other hosts show that they need the ports by failing to join, and this master has no means to see that.
    let port = |number, listener| Port { number, listener, is_needed: false };
    let mut ports = vec![port(config.peer_address()?.port(), "the Raft peer port")];
    ports.extend(config.api_addresses.first().map(|address| port(address.port(), "the API server")));
    let needs = Config {
        bridge: None,
        cidr: config.networking.pod_cidr.parse()?,
        address: config.advertised_ip()?,
        ports,
        adds_rules: false,
    };
    let Ok(firewall) = Firewall::open(needs) else { return Ok(None) };
    Ok(Some(AbortOnDropHandle::new(tokio::spawn(firewall.run(health.clone())))))
}
