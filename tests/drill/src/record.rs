//! Converts client observations into a checker history.
//!
//! The checker needs the events of every revision, but the store also holds objects that the drill does not
//! watch. The drill's changes are therefore renumbered consecutively in resourceVersion order, and a LIST
//! becomes a read at the last such change at or below its resourceVersion. Order and timing are preserved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use checker::{
    Action, Condition, History, Kv, LeaseClaim, Operation, Outcome, Span, Verdict, WatchEvent, WatchItem,
    WatchLog, Write,
};
use http::Method;
use serde_json::{Value, json};

use crate::api::{Api, CONFIG_MAPS, LABEL};
use crate::traffic::{Object, Op, Request, Response, object, resource_version};

const MARK_WAIT: Duration = Duration::from_secs(30);

/// A watch event for one of the drill's objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub(crate) key: String,
    added: bool,
    pub(crate) object: Object,
}

/// Returns the current resourceVersion.
pub async fn now(api: &Api) -> Result<u64> {
    resource_version(&api.get(CONFIG_MAPS).await?).context("the list has no resourceVersion")
}

/// Creates a marker object and returns its resourceVersion. A watch that delivers the marker must have
/// delivered all earlier events.
pub(crate) async fn mark(api: &Api) -> Result<u64> {
    let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "xebec-mark-", "labels": {LABEL: ""}}});
    let started = Instant::now();
    loop {
        let response = api.request(Method::POST, CONFIG_MAPS, Some(&body), MARK_WAIT).await;
        match response {
            Some((201, text)) => {
                let object: Value = serde_json::from_str(&text)?;
                return resource_version(&object).context("missing resourceVersion");
            }
            // A loaded host may briefly lose its quorum.
            other => ensure!(started.elapsed() < MARK_WAIT, "failed to create the marker object: {other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Parses watch output into the events for objects whose names start with `prefix`.
pub fn parse_watch(lines: &str, prefix: &str) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    for line in lines.lines() {
        let event: Value = serde_json::from_str(line).context("invalid JSON in a watch event")?;
        let observed = &event["object"];
        let key = observed["metadata"]["name"].as_str().unwrap_or_default();
        ensure!(event["type"] != "ERROR", "a watch ended with {observed}");
        if !key.starts_with(prefix) {
            continue;
        }
        let added = event["type"] == "ADDED";
        ensure!(
            added || event["type"] == "MODIFIED",
            "unexpected watch event, since no client deletes: {event}"
        );
        changes.push(Change {
            key: key.to_owned(),
            added,
            object: object(observed).with_context(|| format!("a watch delivered {observed}"))?,
        });
    }
    Ok(changes)
}

/// Builds the history from watch events, requests and lease claims, and checks it.
pub fn judge(watches: &[Vec<Change>], requests: &[Request], claims: Vec<LeaseClaim>) -> (History, Verdict) {
    let history = history(watches, requests, claims);
    let verdict = checker::check(&history);
    (history, verdict)
}

/// Builds the history from watch events, requests and lease claims.
pub(crate) fn history(watches: &[Vec<Change>], requests: &[Request], claims: Vec<LeaseClaim>) -> History {
    let revisions = Revisions::new(watches);
    let logs = watches.iter().enumerate().map(|(client, changes)| revisions.watch(client, changes)).collect();
    History {
        operations: requests.iter().filter_map(|request| revisions.by_revision(request)).collect(),
        // GET and conflict responses carry no store revision.
        by_value: requests.iter().map(|request| revisions.by_value(request)).collect(),
        watches: logs,
        lease_claims: claims,
        final_revision: Some(revisions.last()),
        ..History::default()
    }
}

/// Maps resourceVersions to consecutive revisions starting at 2; revision 1 is the empty store.
struct Revisions {
    versions: Vec<u64>,
    kvs: BTreeMap<u64, Kv>,
}

impl Revisions {
    fn new(watches: &[Vec<Change>]) -> Revisions {
        let all: BTreeMap<u64, &Change> =
            watches.iter().flatten().map(|change| (change.object.resource_version, change)).collect();
        let versions: Vec<u64> = all.keys().copied().collect();
        let mut newest: BTreeMap<&str, Kv> = BTreeMap::new();
        let mut kvs = BTreeMap::new();
        for (revision, change) in (2..).zip(all.values()) {
            let before = newest.get(change.key.as_str());
            let kv = Kv {
                key: change.key.clone(),
                value: change.object.value.clone(),
                create_revision: before.map_or(revision, |kv| kv.create_revision),
                mod_revision: revision,
                version: before.map_or(1, |kv| kv.version + 1),
            };
            newest.insert(&change.key, kv.clone());
            kvs.insert(revision, kv);
        }
        Revisions { versions, kvs }
    }

    fn last(&self) -> u64 {
        self.versions.len() as u64 + 1
    }

    /// Returns the revision of exactly this change, or an impossible revision if no watch delivered it.
    fn exact(&self, version: u64) -> u64 {
        self.versions.binary_search(&version).map_or(u64::MAX, |index| index as u64 + 2)
    }

    /// Returns the revision of the last change at or below `version`.
    fn up_to(&self, version: u64) -> u64 {
        self.versions.partition_point(|known| *known <= version) as u64 + 1
    }

    fn kv(&self, key: &str, object: &Object) -> Kv {
        let mod_revision = self.exact(object.resource_version);
        let observed = self.kvs.get(&mod_revision).filter(|kv| kv.key == key);
        Kv {
            key: key.to_owned(),
            value: object.value.clone(),
            create_revision: observed.map_or(0, |kv| kv.create_revision),
            mod_revision,
            version: observed.map_or(0, |kv| kv.version),
        }
    }

    fn watch(&self, client: usize, changes: &[Change]) -> WatchLog {
        let items = changes.iter().map(|change| {
            let kv = self.kv(&change.key, &change.object);
            let revision = kv.mod_revision;
            let event =
                WatchEvent { key: change.key.clone(), kv: Some(kv), is_create: change.added, prev: None };
            WatchItem::Events { revision, events: vec![event] }
        });
        WatchLog {
            client: client as u64,
            span: Span::all(),
            start: 2,
            items: items.collect(),
            with_prev: false,
            complete: true,
        }
    }

    /// Converts a request for the revision-based checks; `None` if its response has no revision.
    fn by_revision(&self, request: &Request) -> Option<Operation> {
        match request.response {
            Response::Conflict | Response::Object(_) | Response::Rejected => None,
            _ => Some(self.by_value(request)),
        }
    }

    fn by_value(&self, request: &Request) -> Operation {
        let (action, key) = match &request.op {
            Op::Put { key, value, expected } => {
                let conditions = expected.iter().map(|object| Condition {
                    key: key.clone(),
                    mod_revision: self.exact(object.resource_version),
                    value: Some(object.value.clone()),
                });
                let writes = vec![Write { key: key.clone(), value: Some(value.clone()) }];
                (Action::Txn { conditions: conditions.collect(), writes }, key.as_str())
            }
            Op::Create { key, value } => {
                let conditions = vec![Condition { key: key.clone(), mod_revision: 0, value: None }];
                let writes = vec![Write { key: key.clone(), value: Some(value.clone()) }];
                (Action::Txn { conditions, writes }, key.as_str())
            }
            Op::Get { key } => {
                (Action::Read { span: Span::key(key), at: None, linearizable: true }, key.as_str())
            }
            Op::List => (Action::Read { span: Span::all(), at: None, linearizable: true }, ""),
        };
        let outcome = match &request.response {
            Response::Wrote(version) => {
                Outcome::Txn { succeeded: true, changed: true, revision: self.exact(*version) }
            }
            Response::Conflict => Outcome::Txn { succeeded: false, changed: false, revision: 0 },
            Response::Object(object) => {
                let kvs = object.iter().map(|object| self.kv(key, object)).collect();
                Outcome::Read { revision: 0, kvs }
            }
            Response::Objects(version, objects) => {
                let kvs = objects.iter().map(|(key, object)| self.kv(key, object)).collect();
                Outcome::Read { revision: self.up_to(*version), kvs }
            }
            Response::Rejected => Outcome::Refused,
            Response::Indeterminate => Outcome::Open,
        };
        let returned = (outcome != Outcome::Open).then_some(request.returned);
        Operation { client: request.client, called: request.called, returned, action, outcome }
    }
}

/// Returns a one-line summary of the requests.
pub fn summary(requests: &[Request]) -> String {
    let count = |wanted: fn(&Request) -> bool| requests.iter().filter(|request| wanted(request)).count();
    let keys: BTreeSet<&str> = requests
        .iter()
        .filter_map(|request| match &request.op {
            Op::Put { key, .. } | Op::Create { key, .. } => Some(key.as_str()),
            Op::Get { .. } | Op::List => None,
        })
        .collect();
    format!(
        "{} requests on {} objects: {} writes acknowledged, {} conflicts, {} reads, {} indeterminate",
        requests.len(),
        keys.len(),
        count(Request::is_acknowledged_write),
        count(|request| request.response == Response::Conflict),
        count(|request| request.is_acknowledged() && !request.is_acknowledged_write()),
        count(|request| request.response == Response::Indeterminate),
    )
}
