//! Standing watches of the leader endpoint on all masters (ADR 29). A holder that is frozen or cut off cannot name its
//! successor, but the others can, and the successor's connection is open already.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use component_base::Backoff;
use component_base::env;
use endpoints::leader::{Announcement, LEADER_PATH, Leader, WATCH_QUERY};
use http::{Request, StatusCode, Uri};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;
use transport::Client as Http;

use crate::retry_budget::retry_after;

/// Polls stand in for missing subscriptions, so this delays no failover.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
/// The time over which the watches of all nodes resume, for each node. A master needs about three times as much CPU
/// time for them.
const SPREAD_PER_NODE: Duration = Duration::from_millis(1);
/// That time stops growing at upstream's largest cluster.
const SPREAD_NODES_MAX: usize = 5000;
const LINE_BYTES_MAX: usize = 16 * 1024;

/// The period over which the nodes of a cluster spread what they would otherwise all do at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Spread(Duration);

impl Spread {
    fn of(announcement: &Announcement) -> Spread {
        Spread(SPREAD_PER_NODE * announcement.subscribers.min(SPREAD_NODES_MAX) as u32)
    }

    /// Returns a random part of the period.
    pub(super) fn random_delay(self) -> Duration {
        self.0.mul_f64(env::rng().f64())
    }
}

/// How far announcements make polling unnecessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// The holder confirms its lease, and any successor would be announced.
    Confirmed,
    /// The current master does not confirm that it is the holder, but any successor would be announced.
    Unconfirmed,
    /// A majority could elect a holder unnoticed.
    Insufficient,
}

/// What the subscription to one master has heard.
#[derive(Clone, Default)]
enum Heard {
    #[default]
    Nothing,
    Open(Announcement),
    Ended,
}

struct Subscription {
    heard: Arc<Mutex<Heard>>,
    _task: AbortOnDropHandle<()>,
}

/// The subscriptions to the current master and to the voters that it has named.
pub(super) struct Subscriptions {
    pub(super) http: Http,
    pub(super) changed: Arc<Notify>,
    voters: Vec<Uri>,
    by_master: HashMap<Uri, Subscription>,
}

impl Subscriptions {
    pub(super) fn new(http: Http) -> Subscriptions {
        Subscriptions { http, changed: Arc::default(), voters: Vec::new(), by_master: HashMap::new() }
    }

    /// Starts and ends subscriptions for a client whose requests go to `current`.
    pub(super) fn update(&mut self, current: &Uri) {
        if let Heard::Open(announcement) = self.heard(current) {
            // A voter that has not published its URL still counts.
            self.voters = announcement.voters.iter().map(|url| url.parse().unwrap_or_default()).collect();
        }
        self.by_master.retain(|master, _| master == current || self.voters.contains(master));
        for master in self.voters.iter().chain([current]) {
            self.by_master.entry(master.clone()).or_insert_with(|| {
                let heard = Arc::<Mutex<Heard>>::default();
                let task = subscribe(self.http.clone(), master.clone(), heard.clone(), self.changed.clone());
                Subscription { heard, _task: AbortOnDropHandle::new(tokio::spawn(task)) }
            });
        }
    }

    /// Returns the number of voters that the current master has named.
    pub(super) fn voter_count(&self) -> usize {
        self.voters.len()
    }

    /// Returns the holders that the masters have announced.
    pub(super) fn leaders(&self) -> Vec<Leader> {
        self.by_master.keys().filter_map(|master| self.leader(master)).collect()
    }

    /// Returns the spread for the largest number of nodes that a master has announced, if any subscription is open.
    pub(super) fn spread(&self) -> Option<Spread> {
        let announced = self.by_master.keys().filter_map(|master| match self.heard(master) {
            Heard::Open(announcement) => Some(Spread::of(&announcement)),
            Heard::Nothing | Heard::Ended => None,
        });
        announced.max()
    }

    /// Returns whether the subscription to `master` has broken.
    pub(super) fn has_ended(&self, master: &Uri) -> bool {
        matches!(self.heard(master), Heard::Ended)
    }

    /// Returns the coverage of a client that follows `holder` at the address `current`.
    pub(super) fn coverage(&self, current: &Uri, holder: &Leader) -> Coverage {
        let silent = self.voters.iter().filter(|voter| !matches!(self.heard(voter), Heard::Open(_))).count();
        if self.voters.is_empty() || silent > self.voters.len() / 2 {
            return Coverage::Insufficient;
        }
        match self.leader(current) {
            Some(own) if own.is_self && own.since() == holder.since() => Coverage::Confirmed,
            // Its address may now serve an earlier cluster.
            Some(own) if own.is_self => Coverage::Insufficient,
            _ => Coverage::Unconfirmed,
        }
    }

    fn leader(&self, master: &Uri) -> Option<Leader> {
        match self.heard(master) {
            Heard::Open(announcement) => announcement.leader,
            Heard::Nothing | Heard::Ended => None,
        }
    }

    fn heard(&self, master: &Uri) -> Heard {
        self.by_master.get(master).map_or(Heard::Nothing, |subscription| subscription.heard.lock().clone())
    }
}

async fn subscribe(http: Http, master: Uri, heard: Arc<Mutex<Heard>>, changed: Arc<Notify>) {
    let mut backoff = RETRY;
    let publish = |state| {
        *heard.lock() = state;
        changed.notify_one();
    };
    loop {
        let Err(error) = read(&http, &master, |announcement| publish(Heard::Open(announcement))).await;
        let last = heard.lock().clone();
        if let Heard::Open(announcement) = last {
            tracing::debug!(%master, %error, "leader watch ended");
            publish(Heard::Ended);
            backoff.reset();
            // Each node that returns costs the master a TLS handshake.
            tokio::time::sleep(Spread::of(&announcement).random_delay()).await;
        }
        backoff.wait().await;
    }
}

/// Passes on each announcement. Neither an error nor the plain response of an older master decodes as one.
async fn read(http: &Http, master: &Uri, announce: impl Fn(Announcement)) -> Result<!, BoxError> {
    let authority = master.authority().ok_or("the master has no URL")?;
    let request = Request::get(format!("https://{authority}{LEADER_PATH}?{WATCH_QUERY}"));
    let response = http.request(request.body(transport::Body::default())?).await?;
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        tokio::time::sleep(retry_after(&response)).await;
        return Err("the master is overloaded".into());
    }
    let mut body = response.into_body();
    let mut buffer = Vec::new();
    while buffer.len() <= LINE_BYTES_MAX {
        let frame = body.frame().await.ok_or("closed by the master")??;
        buffer.extend(frame.data_ref().into_iter().flatten());
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            announce(serde_json::from_slice(buffer.drain(..=end).as_slice())?);
        }
    }
    Err("the announcement is too long".into())
}
