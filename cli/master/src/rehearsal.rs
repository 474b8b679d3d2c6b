//! Cuts off the master of a rehearsal from the network (ADR 22).
//!
//! The restored objects name the original's kubelets, webhooks and extension servers. Instead of teaching each client
//! to leave them alone, the master runs in a network namespace without links, and keeps only its listening sockets
//! outside.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result};
use cluster::bootstrap::master_config::{MasterConfig, listen_error_context};
use cluster::process::current_thread_runtime;
use network::{Links, Subnet};
use nix::sched::{CloneFlags, unshare};

/// Binds the API server's addresses, and then moves this thread and all that it starts into an empty network namespace.
/// Returns the sockets, which still accept connections from the original namespace.
pub(crate) fn isolate(config: &MasterConfig) -> Result<Vec<TcpListener>> {
    let own = config.advertised_ip()?;
    let mut sockets = Vec::new();
    // 127.0.0.1 may belong to a master of the original cluster.
    let is_public = |address: &&SocketAddr| address.ip() == own || !address.ip().is_loopback();
    for address in config.api_addresses.iter().filter(is_public) {
        let socket = TcpListener::bind(address).with_context(|| listen_error_context(config))?;
        socket.set_nonblocking(true)?;
        sockets.push(socket);
    }
    unshare(CloneFlags::CLONE_NEWNET)
        .context("a rehearsal requires root to cut itself off from the network; run with sudo")?;
    current_thread_runtime()?.block_on(async {
        let links = Links::open(None)?;
        links.up("lo").await?;
        // The components of the master reach each other at these addresses.
        let listening = config.api_addresses.iter().filter_map(|address| match address {
            SocketAddr::V4(address) => Some(*address.ip()),
            SocketAddr::V6(_) => None,
        });
        for address in listening.chain([own]).collect::<std::collections::BTreeSet<_>>() {
            if !address.is_loopback() && !address.is_unspecified() {
                links.add_address("lo", Subnet::new(address, 32)?).await?;
            }
        }
        anyhow::Ok(())
    })?;
    tracing::warn!(
        "this is a rehearsal: it opens no connection to another host, and takes no scheduled backups"
    );
    Ok(sockets)
}
