//! The leader endpoint, through which agents choose a master (ADR 29). There is no upstream counterpart.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use endpoints::leader::{Announcement, Leader};
use futures::{StreamExt, stream};
use http::{Response, StatusCode};
use registry::Registry;
use store_api::StoreHandle;
use store_api::status::MemberKind;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::response;

/// The longest delay in announcing that the voters have changed, or that there is no holder.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the holder of the leader lease, if this member knows one.
pub(crate) fn current(store: &StoreHandle) -> Option<Leader> {
    let lease = store.leader_lease()?;
    Some(Leader {
        holder: lease.holder.name,
        member_id: lease.holder.id.0,
        term: lease.term.0,
        since_resource_version: lease.since_revision.0.to_string(),
        url: lease.holder.client_url,
        expires_in_milliseconds: u64::try_from(lease.remaining.as_millis()).unwrap_or(u64::MAX),
        is_self: lease.is_self,
    })
}

/// The latest [`Announcement`], encoded once for all nodes.
pub(crate) struct Announcer(watch::Sender<Bytes>);

impl Announcer {
    pub(crate) fn new(store: &StoreHandle) -> Announcer {
        Announcer(watch::Sender::new(encode(&announcement(store))))
    }

    /// Follows the store until the future is dropped.
    pub(crate) async fn run(&self, registry: &Registry) {
        let store = registry.store();
        let mut changes = store.leader_lease_changes();
        let mut announced: Option<Announcement> = serde_json::from_slice(&self.0.borrow()).ok();
        loop {
            let latest = announcement(store);
            if announced.as_ref() != Some(&latest) {
                let counted = Announcement { subscribers: self.0.receiver_count(), ..latest.clone() };
                self.0.send_replace(encode(&counted));
                announced = Some(latest);
            }
            // The subscribers would all move here at once, which is too late to index their pods.
            if self.0.receiver_count() > 0 {
                registry.keep_worker_indexes();
            }
            // A lease lapses under overload, which is the worst time to wake every node.
            tokio::select! {
                true = next_holder(store, &mut changes) => {}
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
        }
    }

    /// Streams the announcements until `stop`. A client that reads slowly gets only the latest.
    pub(crate) fn watch(&self, stop: &CancellationToken) -> Response<Body> {
        let mut latest = self.0.subscribe();
        latest.mark_changed();
        let lines = stream::unfold(latest, |mut latest| async move {
            latest.changed().await.ok()?;
            let line = latest.borrow_and_update().clone();
            Some((Ok::<_, !>(line), latest))
        });
        let body = Body::from_stream(lines.take_until(stop.clone().cancelled_owned()));
        response::bytes(StatusCode::OK, "application/json", "").map(|_| body)
    }
}

/// Waits for a change after which the lease has a holder. Returns `false` if the store has stopped.
async fn next_holder(store: &StoreHandle, changes: &mut watch::Receiver<u64>) -> bool {
    while changes.changed().await.is_ok() {
        if store.leader_lease().is_some() {
            return true;
        }
    }
    false
}

/// Leaves out the number of subscribers, whose changes are not worth announcing.
fn announcement(store: &StoreHandle) -> Announcement {
    let voters = store.status().members.into_iter().filter(|(_, kind)| *kind == MemberKind::Voter);
    Announcement {
        leader: current(store).map(|leader| Leader { expires_in_milliseconds: 0, ..leader }),
        voters: voters.map(|(member, _)| member.client_url).collect(),
        subscribers: 0,
    }
}

fn encode(announcement: &Announcement) -> Bytes {
    let mut line = serde_json::to_vec(announcement).expect("invariant: an announcement serializes");
    line.push(b'\n');
    line.into()
}
