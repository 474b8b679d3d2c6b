//! The endpoint through which `xebec drill run --live` makes a master hand over its leadership, or cut itself off
//! from the others for a bounded time. Only administrators may call it.

use std::net::SocketAddr;

use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use endpoints::drill::{Action, CUT_MAX};
use network::nft::{self, NftError};
use serde_json::{Value, json};
use store::Client;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// The handler of [`endpoints::drill::PATH`].
pub(crate) struct DrillHandler {
    store: Client,
    peer_address: SocketAddr,
    /// Removes the rules after they have expired, in case the client has died.
    cleanup: Mutex<JoinSet<()>>,
}

impl DrillHandler {
    pub(crate) fn new(store: Client, peer_address: SocketAddr) -> DrillHandler {
        DrillHandler { store, peer_address, cleanup: Mutex::default() }
    }
}

/// Starts or ends the isolation of the member that has the peer address `own` on this host.
fn isolate(own: SocketAddr, is_isolated: bool) -> Result<(), NftError> {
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
    nft::apply(&rules)
}

async fn set_isolated(peer_address: SocketAddr, is_isolated: bool) -> anyhow::Result<()> {
    Ok(tokio::task::spawn_blocking(move || isolate(peer_address, is_isolated)).await??)
}

#[async_trait]
impl ExtensionHandler for DrillHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let action =
            serde_json::from_slice(body).map_err(|error| ApiError::bad_request(error.to_string()))?;
        tracing::warn!(?action, "performing a drill");
        let outcome = match action {
            Action::Transfer { to } => {
                let target = self.store.status().members.into_iter().find(|(member, _)| member.name == to);
                let (target, _) =
                    target.ok_or_else(|| ApiError::bad_request(format!("there is no master {to:?}")))?;
                self.store.transfer_leadership(target.id).await.map_err(Into::into)
            }
            Action::Isolate | Action::Heal => {
                let (mut cleanup, address) = (self.cleanup.lock().await, self.peer_address);
                *cleanup = JoinSet::new();
                cleanup.spawn(async move {
                    tokio::time::sleep(CUT_MAX).await;
                    // Expired rules have no effect.
                    let _ = set_isolated(address, false).await;
                });
                set_isolated(address, matches!(action, Action::Isolate)).await
            }
        };
        outcome.map(|()| json!({})).map_err(|error| ApiError::service_unavailable(format!("{error:#}")))
    }
}
