//! The faults that are safe on a user's own cluster. A master applies them to itself on request, so a drill needs
//! only an administrator's kubeconfig.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use client::kube::Config;
use serde::{Deserialize, Serialize};

use crate::local_cluster::nft;

/// The path at which a master accepts an [`Action`].
pub const PATH: &str = "/xebec/v1/drill";
/// The time after which the kernel ends an isolation.
pub const CUT_MAX: Duration = Duration::from_secs(15);

/// A master of the user's cluster.
#[derive(Clone, Debug)]
pub struct Master {
    /// Its name.
    pub name: String,
    /// Its address, and an administrator's credentials.
    pub config: Config,
}

/// A request to a master.
#[derive(Debug, Deserialize, Serialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum Action {
    /// Hand over the leadership.
    Transfer {
        /// The name of the next leader.
        to: String,
    },
    /// Drop all traffic to and from the other masters, for at most [`CUT_MAX`].
    Isolate,
    /// End the isolation.
    Heal,
}

/// Starts or ends the isolation of the member that has the peer address `own` on this host.
pub fn isolate(own: SocketAddr, is_isolated: bool) -> Result<()> {
    let (ip, port) = (own.ip(), own.port());
    let table = format!("inet xebec-drill-{ip}");
    let mut rules = format!("add table {table}\ndelete table {table}\n");
    if is_isolated {
        let seconds = CUT_MAX.as_secs();
        rules += &format!("add table {table}\nadd set {table} cut {{ type ipv4_addr; flags timeout; }}\n");
        rules += &format!("add element {table} cut {{ {ip} timeout {seconds}s }}\n");
        for (hook, address) in [("input", "daddr"), ("output", "saddr")] {
            rules += &format!("add chain {table} {hook} {{ type filter hook {hook} priority -200; }}\n");
            for side in ["sport", "dport"] {
                rules += &format!("add rule {table} {hook} ip {address} @cut tcp {side} {port} drop\n");
            }
        }
    }
    nft(&rules)
}
