//! Finds out whether masters can serve: this one for its log, and all of them for the endpoints of the
//! `kubernetes` Service.

use std::net::SocketAddrV4;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::get;
use cluster::pki::reloading::Reloading;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use store::{Consistency, Member, StoreHandle};
use tokio::time::Instant;
use transport::{Connector, Route};

const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The longest time for which a listener that accepts no connections, or a new CA, goes unnoticed.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10);
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time without a quorum after which a starting master says so.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// Requests the health endpoints of masters. It reuses connections, since a handshake costs many times a probe.
#[derive(Clone)]
pub(crate) struct Prober {
    ca: Reloading<String>,
    /// The connections, and when the first was opened.
    pool: Arc<Mutex<Option<(transport::Client, Instant)>>>,
}

impl Prober {
    pub(crate) fn new(ca: Reloading<String>) -> Prober {
        Prober { ca, pool: Arc::default() }
    }

    /// Returns the response of the master at `url`, if any. The caller applies a timeout.
    pub(crate) async fn get(&self, url: &str, path: &str) -> Option<(StatusCode, Bytes)> {
        let request = get(&url.parse().ok()?, path).ok()?.map(transport::Body::full);
        let (head, body) = self.client()?.request(request).await.ok()?.into_parts();
        Some((head.status, Limited::new(body, RESPONSE_BYTES_MAX).collect().await.ok()?.to_bytes()))
    }

    /// Returns whether `/readyz` of the master at `address` succeeds. The caller applies a timeout.
    pub(crate) async fn is_ready(&self, address: SocketAddrV4) -> bool {
        self.get(&format!("https://{address}"), "/readyz")
            .await
            .is_some_and(|(status, _)| status.is_success())
    }

    fn client(&self) -> Option<transport::Client> {
        let mut pool = self.pool.lock().ok()?;
        if pool.as_ref().is_none_or(|(_, since)| since.elapsed() >= CONNECTION_LIFETIME) {
            // With HTTP/1.1, a probe that times out closes its connection.
            let tls =
                ClientTls { trust: Trust::Ca(self.ca.current()), identity: None }.http1_config().ok()?;
            let connector = Connector::new(Route::Cluster).with_tls(tls);
            *pool = Some((transport::Client::new(connector, &transport::Client::options()), Instant::now()));
        }
        pool.as_ref().map(|(client, _)| client.clone())
    }
}

/// Logs that this master is serving once a quorum has confirmed that it is a member. Never returns.
pub(crate) async fn announce(store: StoreHandle, master: &Member) -> ! {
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
