//! Events about masters in `kube-system`, recorded by the holder of the leader lease. Upstream's counterpart is
//! the `LeaderElection` Event of `client-go/tools/leaderelection`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use component_base::env;
use http::{Method, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use store::StoreHandle;
use tokio::sync::watch;

use crate::loopback::Loopback;

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive intervals after which a master that is not ready is reported.
const FAILURE_THRESHOLD: u32 = 5;
const PENDING_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Leads { term: u64 },
    Failed,
    Recovered,
}

/// Turns periodic observations by the lease holder into changes.
#[derive(Default)]
struct Tracker {
    term: u64,
    /// The number of consecutive observations in which each master was not ready.
    failures: BTreeMap<String, u32>,
}

impl Tracker {
    /// `masters` has the name and the readiness of each master.
    fn observe(&mut self, holder: &str, term: u64, masters: Vec<(String, bool)>) -> Vec<(String, Change)> {
        let mut changes = Vec::new();
        if std::mem::replace(&mut self.term, term) != term {
            changes.push((holder.to_owned(), Change::Leads { term }));
        }
        let previous = std::mem::take(&mut self.failures);
        for (name, is_ready) in masters {
            let before = previous.get(&name).copied().unwrap_or(0);
            let failures = if is_ready { 0 } else { before.saturating_add(1) };
            if failures == FAILURE_THRESHOLD {
                changes.push((name.clone(), Change::Failed));
            } else if is_ready && before >= FAILURE_THRESHOLD {
                changes.push((name.clone(), Change::Recovered));
            }
            self.failures.insert(name, failures);
        }
        changes
    }
}

fn event(master: &str, change: Change, reporter: &str, now: Timestamp) -> Value {
    let (kind, reason, message) = match change {
        Change::Leads { term } => {
            ("Normal", "LeaderElection", format!("{master} became leader in term {term}"))
        }
        Change::Failed => ("Warning", "MasterNotReady", format!("{master} is unreachable or not ready")),
        Change::Recovered => ("Normal", "MasterReady", format!("{master} is ready again")),
    };
    let time = format!("{now:.0}");
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": format!("{master}.{:x}", now.as_nanosecond())},
        "involvedObject": {"kind": "Master", "namespace": "kube-system", "name": master},
        "type": kind,
        "reason": reason,
        "message": message,
        "source": {"component": "xebec-master", "host": reporter},
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    })
}

/// Records the Events while this master holds the leader lease. `ready` has the addresses of the ready masters.
pub(crate) async fn record(api: Loopback, store: StoreHandle, ready: watch::Receiver<BTreeSet<Ipv4Addr>>) {
    let (mut tracker, mut pending) = (Tracker::default(), VecDeque::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(lease) = store.leader_lease().filter(|lease| lease.is_self) else { continue };
        let masters = store.status().members.into_iter().filter_map(|(member, _)| {
            let address: Ipv4Addr = member.client_url.parse::<http::Uri>().ok()?.host()?.parse().ok()?;
            // Masters at loopback addresses are not probed.
            (!address.is_loopback()).then(|| (member.name, ready.borrow().contains(&address)))
        });
        for (master, change) in tracker.observe(&lease.holder.name, lease.term.0, masters.collect()) {
            pending.push_back(event(&master, change, &lease.holder.name, env::now()));
        }
        pending.drain(..pending.len().saturating_sub(PENDING_MAX));
        while let Some(event) = pending.front() {
            let status = api.send(Method::POST, "/api/v1/namespaces/kube-system/events", event).await;
            // The namespace does not exist in the first moments of a cluster.
            if status.is_server_error() || status == StatusCode::NOT_FOUND {
                break;
            }
            pending.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_term_and_each_lasting_failure_is_reported_once() {
        let mut tracker = Tracker::default();
        let readiness = [false, true, false, false, false, false, false, false, true, true];
        let observe = |is_ready| tracker.observe("a", 3, vec![("b".to_owned(), is_ready)]);
        let changes: Vec<_> = readiness.into_iter().flat_map(observe).collect();
        let expected = [("a", Change::Leads { term: 3 }), ("b", Change::Failed), ("b", Change::Recovered)];
        assert_eq!(changes, expected.map(|(name, change)| (name.to_owned(), change)));
    }
}
