//! Finds out whether masters can serve: this one for its log, and all of them for the endpoints of the
//! `kubernetes` Service.

use std::convert::Infallible;
use std::net::SocketAddrV4;
use std::time::Duration;

use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use store::{Consistency, Member, StoreHandle};
use tokio::time::Instant;

const RESPONSE_BYTES_MAX: usize = 64 << 10;
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time without a quorum after which a starting master says so.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// Returns whether `/readyz` of the master at `address` succeeds. The caller applies a timeout.
pub(crate) async fn is_ready(address: SocketAddrV4, ca_pem: String) -> bool {
    let tls = ClientTls { trust: Trust::Ca(ca_pem), identity: None };
    let Ok(server) = format!("https://{address}").parse() else { return false };
    let Ok(request) = get(&server, "/readyz") else { return false };
    request_once(&tls, None, request, RESPONSE_BYTES_MAX).await.is_ok_and(|(status, _)| status.is_success())
}

/// Logs that this master is serving once a quorum has confirmed that it is a member. Never returns.
pub(crate) async fn announce(store: StoreHandle, master: &Member) -> Infallible {
    let mut warn_at = Some(Instant::now() + WARNING_DELAY);
    loop {
        let has_quorum = store.barrier(Consistency::Linearizable, QUORUM_TIMEOUT).await.is_ok();
        let status = store.status();
        if has_quorum && status.members.iter().any(|(member, _)| member.id == status.id) {
            break;
        }
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!(
                member = master.name,
                reason = status.no_leader,
                "master cannot serve without a quorum; run `xebec status`"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    tracing::info!(member = master.name, url = master.client_url, "master is serving");
    std::future::pending().await
}
