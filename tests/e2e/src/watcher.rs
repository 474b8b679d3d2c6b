//! kube-rs watchers and concurrent writers that verify watch continuity across master failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use client::Connection;
use client::k8s_openapi::api::core::v1::ConfigMap;
use client::kube::Api;
use client::kube::api::{ListParams, WatchEvent, WatchParams};
use futures::StreamExt;
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::kubectl::Kubectl;
use crate::scenario::eventually;

/// The name prefix of the watched objects.
const PREFIX: &str = "watched-";
const OBJECTS: usize = 5;
const CONNECT_WAIT: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// Maximum delay between the last write and its delivery to all watchers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// An object name and its resourceVersion.
type Change = (String, u64);

/// The events that a watcher has received.
#[derive(Default)]
struct Received {
    /// The number of completed lists.
    lists: usize,
    changes: Vec<Change>,
}

/// Two watchers of one namespace's ConfigMaps, each configured with all masters. One follows the leader
/// lease; the other stays with its master until that master fails.
pub struct Watchers {
    runtime: Runtime,
    cluster: Arc<Cluster>,
    namespace: String,
    received: Vec<(&'static str, Arc<Mutex<Received>>)>,
    /// The resourceVersion up to which events have been verified.
    compared: u64,
    // Both are shut down on drop.
    _connections: Vec<Connection>,
    _tasks: JoinSet<()>,
}

impl Watchers {
    /// Starts the watchers and waits for their initial list.
    pub fn start(cluster: &Arc<Cluster>, namespace: &str) -> Result<Watchers> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (mut received, mut connections, mut tasks) = (Vec::new(), Vec::new(), JoinSet::new());
        for (name, follow_leader) in [("leader-following", true), ("pinned", false)] {
            let config = cluster.connect_config(&cluster.masters()?, follow_leader)?;
            let connection = runtime.block_on(client::transport::connect(config, CONNECT_WAIT))?;
            let api: Api<ConfigMap> = Api::namespaced(connection.client(), namespace);
            let own = Arc::new(Mutex::new(Received::default()));
            tasks.spawn_on(watch(api, own.clone()), runtime.handle());
            received.push((name, own));
            connections.push(connection);
        }
        for (name, received) in &received {
            eventually(&format!("the {name} watcher has listed"), CONNECT_WAIT, || {
                ensure!(received.lock().lists == 1, "initial list is not complete");
                Ok(())
            })?;
        }
        let watchers = Watchers {
            runtime,
            cluster: cluster.clone(),
            namespace: namespace.to_owned(),
            received,
            compared: 0,
            _connections: connections,
            _tasks: tasks,
        };
        Ok(Watchers { compared: watchers.now(&cluster.kubectl()?)?, ..watchers })
    }

    /// Starts one writer per master.
    pub fn write(&self, round: usize) -> Result<Writers> {
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        for master in self.cluster.masters()? {
            let (cluster, stop) = (self.cluster.clone(), stop.clone());
            let path = format!("/api/v1/namespaces/{}/configmaps", self.namespace);
            let work = async move {
                let mut acknowledged = Vec::new();
                let writing = write(&cluster, &master, &path, round, &mut acknowledged);
                stop.run_until_cancelled(writing).await;
                acknowledged
            };
            tasks.spawn_on(work, self.runtime.handle());
        }
        Ok(Writers { tasks, stop })
    }

    /// Stops the writers and verifies that each watcher received exactly the events that a new watch replays,
    /// in order and without relisting. Returns the number of events.
    pub fn compare(&mut self, writers: Writers, kubectl: &Kubectl) -> Result<usize> {
        let Writers { mut tasks, stop } = writers;
        stop.cancel();
        let mut acknowledged = Vec::new();
        while let Some(ended) = self.runtime.block_on(tasks.join_next()) {
            acknowledged.extend(ended?);
        }
        ensure!(!acknowledged.is_empty(), "no write was acknowledged");
        let compared = self.compared;
        let mut true_changes = Vec::new();
        let mut now = compared;
        // A write with an unknown outcome may still commit, so recompute the expected events on every poll.
        eventually("the watchers receive all events", DELIVERY_TIMEOUT, || {
            now = self.now(kubectl)?;
            true_changes = self.changes_since(kubectl, compared)?;
            for (name, received) in &self.received {
                let received = received.lock();
                let seen: Vec<&Change> = received.changes.iter().filter(|(_, at)| *at > compared).collect();
                let wrong = first_difference(&seen, &true_changes);
                ensure!(wrong.is_none(), "the {name} watcher: {}", wrong.unwrap_or_default());
            }
            Ok(())
        })?;
        if let Some(lost) = acknowledged.iter().find(|change| !true_changes.contains(change)) {
            bail!("the acknowledged change {lost:?} was never delivered");
        }
        for (name, received) in &self.received {
            ensure!(received.lock().lists == 1, "the {name} watcher listed {} times", received.lock().lists);
        }
        self.compared = now;
        Ok(true_changes.len())
    }

    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps", self.namespace)
    }

    /// Returns the resourceVersion of a current list.
    fn now(&self, kubectl: &Kubectl) -> Result<u64> {
        let list: Value = serde_json::from_str(&kubectl.ok(&["get", "--raw", &self.path()])?)?;
        version_of(&list)
    }

    /// Returns the events that a new watch replays after resourceVersion `since`.
    fn changes_since(&self, kubectl: &Kubectl, since: u64) -> Result<Vec<Change>> {
        let path = format!("{}?watch=1&resourceVersion={since}&timeoutSeconds=1", self.path());
        let mut changes = Vec::new();
        for line in kubectl.ok(&["get", "--raw", &path])?.lines() {
            let event: Value = serde_json::from_str(line)?;
            ensure!(event["type"] != "ERROR", "a fresh watch ended with {event}");
            let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
            if name.starts_with(PREFIX) {
                changes.push((name.to_owned(), version_of(&event["object"])?));
            }
        }
        Ok(changes)
    }
}

/// A handle to the running writers.
pub struct Writers {
    tasks: JoinSet<Vec<Change>>,
    stop: CancellationToken,
}

/// Lists and watches with kube-rs, which shares no code with Xebec's informers. Like any client, it resumes from the
/// last resourceVersion, and lists again only if that has expired.
async fn watch(api: Api<ConfigMap>, received: Arc<Mutex<Received>>) {
    let mut position = None;
    loop {
        // Connection errors are expected.
        if let Some(version) = position {
            position = watch_from(&api, version, &received).await;
        } else if let Ok(list) = api.list(&ListParams::default()).await {
            position = list.metadata.resource_version;
            received.lock().lists += 1;
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

/// Records the events of one watch. Returns the resourceVersion to resume from, or `None` if it has expired.
async fn watch_from(api: &Api<ConfigMap>, mut version: String, received: &Mutex<Received>) -> Option<String> {
    let Ok(events) = api.watch(&WatchParams::default(), &version).await else { return Some(version) };
    let mut events = events.boxed();
    while let Some(Ok(event)) = events.next().await {
        match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                version = object.metadata.resource_version?;
                let name = object.metadata.name.unwrap_or_default();
                if name.starts_with(PREFIX) {
                    received.lock().changes.push((name, version.parse().unwrap_or(0)));
                }
            }
            WatchEvent::Deleted(object) => version = object.metadata.resource_version?,
            WatchEvent::Bookmark(bookmark) => version = bookmark.metadata.resource_version,
            WatchEvent::Error(status) if status.code == 410 => return None,
            WatchEvent::Error(_) => break,
        }
    }
    Some(version)
}

/// Updates the objects in rotation and records each acknowledged write.
async fn write(cluster: &Cluster, master: &str, path: &str, round: usize, acknowledged: &mut Vec<Change>) {
    for number in 0..usize::MAX {
        let name = format!("{PREFIX}{master}-{}", number % OBJECTS);
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
            "data": {"value": format!("{round}-{number}")},
        });
        let one = format!("{path}/{name}");
        let put = cluster.request(master, Method::PUT, &one, Some(&object));
        let mut response = tokio::time::timeout(TIMEOUT, put).await;
        if matches!(&response, Ok(Ok((status, _))) if status.as_u16() == 404) {
            let post = cluster.request(master, Method::POST, path, Some(&object));
            response = tokio::time::timeout(TIMEOUT, post).await;
        }
        if let Ok(Ok((status, written))) = response
            && status.is_success()
            && let Ok(version) = version_of(&written)
        {
            acknowledged.push((name, version));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn version_of(object: &Value) -> Result<u64> {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.context("missing resourceVersion")?.parse().map_err(|error| anyhow!("{error}"))
}

/// Describes the first difference between the received and the expected events.
fn first_difference(seen: &[&Change], truth: &[Change]) -> Option<String> {
    let counts = |changes: &[&Change]| {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        changes.iter().for_each(|(_, at)| *counts.entry(*at).or_default() += 1);
        counts
    };
    if let Some((at, count)) = counts(seen).into_iter().find(|(_, count)| *count > 1) {
        return Some(format!("resourceVersion {at} was delivered {count} times"));
    }
    let first =
        (0..seen.len().max(truth.len())).find(|index| seen.get(*index).copied() != truth.get(*index))?;
    Some(format!(
        "event {first} of {}: expected {:?}, received {:?}",
        truth.len(),
        truth.get(first),
        seen.get(first)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_gaps_duplicates_and_reordering() {
        let truth: Vec<Change> = (1..=4).map(|at| ("x".to_owned(), at)).collect();
        let check = |order: &[usize], same: bool| {
            let seen: Vec<&Change> = order.iter().map(|index| &truth[*index]).collect();
            assert_eq!(first_difference(&seen, &truth).is_none(), same, "{order:?}");
        };
        check(&[0, 1, 2, 3], true);
        check(&[0, 1, 3], false);
        check(&[0, 1, 2], false);
        check(&[0, 1, 1, 2, 3], false);
        check(&[1, 0, 2, 3], false);
    }
}
