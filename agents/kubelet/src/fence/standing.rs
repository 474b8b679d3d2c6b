//! Keeps a host that does not hold the node's Lease from speaking for the node. It would otherwise take the Node's
//! address, and report pods as ended or delete them while they run on the holder.

use std::time::Duration;

use client::kube::Client;
use client::kube::client::Body;
use cluster_probes::Mutant;
use http::{Method, Request};
use tokio::sync::watch;
use tower::BoxError;

/// The time for which a write waits for the Lease to be read. That normally takes one round trip.
const DECISION_WAIT: Duration = Duration::from_secs(2);
/// What an operator does about a second host.
pub(super) const REMEDY: &str = "shut down the copy; to keep it as another node, stop its worker, run `xebec worker \
                                 --teardown`, empty its --dir and join it under another name";

/// Whether this host speaks for its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The worker has not read the Lease since it started, or since its permits expired.
    Unknown,
    Holder,
    /// Another host may hold the Lease. The text says which, for the operator.
    Waiting(String),
}

/// Wraps `client` so that it changes and deletes objects only while this host is the holder. Events, tokens and access
/// reviews still pass, so the pods that are not fenced start at once after a reboot.
pub(crate) fn guard(client: Client, standing: watch::Receiver<Standing>) -> Client {
    let service = tower::service_fn(move |request: Request<Body>| {
        let (client, standing) = (client.clone(), standing.clone());
        async move {
            let is_change = [Method::PUT, Method::PATCH, Method::DELETE].contains(request.method());
            // The path of an Event ends with `namespaces/NAMESPACE/events/NAME`.
            let segments: Vec<&str> = request.uri().path().rsplit('/').collect();
            if is_change && !matches!(segments[..], [_, "events", _, "namespaces", ..]) {
                ensure_holder(standing).await?;
            }
            Ok::<_, BoxError>(client.send(request).await?)
        }
    });
    Client::new(service, "default")
}

async fn ensure_holder(mut standing: watch::Receiver<Standing>) -> Result<(), BoxError> {
    // After a timeout the standing is still unknown, which is reported below.
    let _ = tokio::time::timeout(DECISION_WAIT, standing.wait_for(|now| *now != Standing::Unknown)).await;
    match &*standing.borrow() {
        Standing::Holder => Ok(()),
        Standing::Unknown => Err("the node's Lease cannot be read from the masters".into()),
        Standing::Waiting(_) if Mutant::CloneSpeaksForNode.is_active() => Ok(()),
        Standing::Waiting(reason) => Err(reason.clone().into()),
    }
}
