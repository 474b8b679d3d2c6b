//! A kube-rs watcher that knows every master's URL, and clients that write while masters die.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use client::Connection;
use client::k8s_openapi::api::core::v1::ConfigMap;
use client::kube::Api;
use kube_runtime::{WatchStreamExt, watcher};
use futures::StreamExt;
use http::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{Cluster, Kubectl, eventually};

/// What the watched objects' names begin with.
const PREFIX: &str = "watched-";
const OBJECTS: usize = 5;
const CONNECT_WAIT: Duration = Duration::from_secs(30);
const PATIENCE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);
/// How long after the last write everything must have been told.
const TOLD_WAIT: Duration = Duration::from_secs(20);

/// One change: the object and its resourceVersion.
type Change = (String, u64);

/// What a watcher was told.
#[derive(Default)]
struct Told {
    /// How often it listed.
    lists: usize,
    changes: Vec<Change>,
}

/// kube-rs watchers of one namespace's ConfigMaps that know all masters, and writers of them. One
/// watcher follows the leader lease, the other stays where it is until that master dies.
pub struct Watchers {
    runtime: Runtime,
    cluster: Arc<Cluster>,
    namespace: String,
    told: Vec<(&'static str, Arc<Mutex<Told>>)>,
    /// Up to which resourceVersion all is compared already.
    compared: u64,
    // Both end with this.
    _connections: Vec<Connection>,
    _tasks: JoinSet<()>,
}

impl Watchers {
    /// Starts them; they have listed when this returns.
    pub fn start(cluster: &Arc<Cluster>, namespace: &str) -> Result<Watchers> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (mut told, mut connections, mut tasks) = (Vec::new(), Vec::new(), JoinSet::new());
        for (name, follow_leader) in [("that follows the lease", true), ("that stays", false)] {
            let config = cluster.connect_config(&cluster.masters()?, follow_leader)?;
            let connection = runtime.block_on(client::transport::connect(config, CONNECT_WAIT))?;
            let api: Api<ConfigMap> = Api::namespaced(connection.client(), namespace);
            let own = Arc::new(Mutex::new(Told::default()));
            tasks.spawn_on(watch(api, own.clone()), runtime.handle());
            told.push((name, own));
            connections.push(connection);
        }
        for (name, told) in &told {
            eventually(&format!("the watcher {name} has listed"), CONNECT_WAIT, || {
                ensure!(lock(told).lists == 1, "it has not");
                Ok(())
            })?;
        }
        let watchers = Watchers {
            runtime,
            cluster: cluster.clone(),
            namespace: namespace.to_owned(),
            told,
            compared: 0,
            _connections: connections,
            _tasks: tasks,
        };
        Ok(Watchers { compared: watchers.now(&cluster.kubectl()?)?, ..watchers })
    }

    /// Starts to write through all masters.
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

    /// Ends the writing; then every watcher must have been told exactly what a fresh watch from the
    /// beginning tells, in that order, and must not have listed again. Returns the number of changes.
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
        // What was left open may still happen: it counts as soon as it is told.
        eventually("the watchers are told everything", TOLD_WAIT, || {
            now = self.now(kubectl)?;
            true_changes = self.changes_since(kubectl, compared)?;
            for (name, told) in &self.told {
                let told = lock(told);
                let seen: Vec<&Change> = told.changes.iter().filter(|(_, at)| *at > compared).collect();
                let wrong = first_difference(&seen, &true_changes);
                ensure!(wrong.is_none(), "the watcher {name}: {}", wrong.unwrap_or_default());
            }
            Ok(())
        })?;
        if let Some(lost) = acknowledged.iter().find(|change| !true_changes.contains(change)) {
            bail!("the acknowledged change {lost:?} was told to nobody");
        }
        for (name, told) in &self.told {
            ensure!(lock(told).lists == 1, "the watcher {name} listed {} times", lock(told).lists);
        }
        self.compared = now;
        Ok(true_changes.len())
    }

    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps", self.namespace)
    }

    /// The newest resourceVersion of the watched objects' list.
    fn now(&self, kubectl: &Kubectl) -> Result<u64> {
        let list: Value = serde_json::from_str(&kubectl.ok(&["get", "--raw", &self.path()])?)?;
        version_of(&list)
    }

    /// What a fresh watch tells of everything after a resourceVersion.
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

/// Writers at work.
pub struct Writers {
    tasks: JoinSet<Vec<Change>>,
    stop: CancellationToken,
}

async fn watch(api: Api<ConfigMap>, told: Arc<Mutex<Told>>) {
    let mut events = watcher(api, watcher::Config::default()).default_backoff().boxed();
    while let Some(event) = events.next().await {
        match event {
            Ok(watcher::Event::InitDone) => lock(&told).lists += 1,
            Ok(watcher::Event::Apply(object)) => {
                let name = object.metadata.name.unwrap_or_default();
                let version = object.metadata.resource_version.and_then(|version| version.parse().ok());
                if name.starts_with(PREFIX) {
                    lock(&told).changes.push((name, version.unwrap_or(0)));
                }
            }
            // A connection that broke is what this is about: the watcher goes on by itself.
            Ok(watcher::Event::Init | watcher::Event::InitApply(_) | watcher::Event::Delete(_)) | Err(_) => {}
        }
    }
}

/// Changes one object after the other; what was acknowledged is noted.
async fn write(cluster: &Cluster, master: &str, path: &str, round: usize, acknowledged: &mut Vec<Change>) {
    for number in 0_usize.. {
        let name = format!("{PREFIX}{master}-{}", number % OBJECTS);
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
            "data": {"value": format!("{round}-{number}")},
        });
        let one = format!("{path}/{name}");
        let put = cluster.request(master, Method::PUT, &one, Some(&object));
        let mut answer = tokio::time::timeout(PATIENCE, put).await;
        if matches!(&answer, Ok(Ok((status, _))) if status.as_u16() == 404) {
            let post = cluster.request(master, Method::POST, path, Some(&object));
            answer = tokio::time::timeout(PATIENCE, post).await;
        }
        if let Ok(Ok((status, written))) = answer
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
    version.context("it has a resourceVersion")?.parse().map_err(|error| anyhow!("{error}"))
}

/// Where two stories part, in words.
fn first_difference(seen: &[&Change], truth: &[Change]) -> Option<String> {
    let counts = |changes: &[&Change]| {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        changes.iter().for_each(|(_, at)| *counts.entry(*at).or_default() += 1);
        counts
    };
    if let Some((at, count)) = counts(seen).into_iter().find(|(_, count)| *count > 1) {
        return Some(format!("the change in resourceVersion {at} was told {count} times"));
    }
    let first =
        (0..seen.len().max(truth.len())).find(|index| seen.get(*index).copied() != truth.get(*index))?;
    Some(format!(
        "change {first} of {} is {:?}, it was told {:?}",
        truth.len(),
        truth.get(first),
        seen.get(first)
    ))
}

fn lock(told: &Mutex<Told>) -> MutexGuard<'_, Told> {
    // Consistent between any two statements that could panic.
    told.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_duplicates_and_disorder_are_seen() {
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
