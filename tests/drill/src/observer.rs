//! Records the states of workers and pods as the API reports them, like `kubectl get --watch`.
//!
//! Every master is watched, and the first to deliver a change is believed, so no partition blinds the observer.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::{Health, StateChange, Subject};
use client::json::text;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::api::Api;
use crate::recorder::Recorder;
use crate::traffic::resource_version;

/// A stream is resumed after this long, in case its master is paused or gone.
const STREAM_TIME: Duration = Duration::from_secs(5);

/// Records the current state of an object, or that it is gone.
type Handler = fn(&Recorder, &Value, Presence);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// It existed before the observer started.
    Listed,
    Changed,
    Deleted,
}

/// Observes until it is dropped.
pub(crate) struct Observer {
    _tasks: JoinSet<()>,
}

impl Observer {
    /// Records all nodes and pods as they are now, and follows their changes. The first master must serve.
    pub(crate) async fn start(apis: &[Arc<Api>], recorder: &Arc<Recorder>) -> Result<Observer> {
        let collections: [(&str, Handler); 3] =
            [("/api/v1/nodes", record_node), ("/api/v1/pods", record_pod), ("/api/v1/events", narrate_event)];
        Observer::of(&collections, apis, recorder).await
    }

    /// Collects the values of all Secrets, so that the report can mask them. The first master must serve.
    pub(crate) async fn of_secrets(apis: &[Arc<Api>], recorder: &Arc<Recorder>) -> Result<Observer> {
        let remember: Handler = |recorder, secret, _| {
            // Most values of a bootstrap token are ordinary words, and the token is recognized by its shape.
            if secret["type"] != "bootstrap.kubernetes.io/token" {
                recorder.secrets.lock().add_secret(secret);
            }
        };
        Observer::of(&[("/api/v1/secrets", remember)], apis, recorder).await
    }

    async fn of(
        collections: &[(&'static str, Handler)],
        apis: &[Arc<Api>],
        recorder: &Arc<Recorder>,
    ) -> Result<Observer> {
        let mut tasks = JoinSet::new();
        for &(path, handle) in collections {
            let list = apis[0].get(path).await?;
            for object in list["items"].as_array().into_iter().flatten() {
                handle(recorder, object, Presence::Listed);
            }
            let since = resource_version(&list).context("the list has no resourceVersion")?;
            let cursor = Arc::new(Mutex::new(since));
            for api in apis {
                tasks.spawn(follow(api.clone(), path, cursor.clone(), recorder.clone(), handle));
            }
        }
        Ok(Observer { _tasks: tasks })
    }
}

async fn follow(
    api: Arc<Api>,
    path: &str,
    cursor: Arc<Mutex<u64>>,
    recorder: Arc<Recorder>,
    handle: Handler,
) {
    loop {
        let since = *cursor.lock();
        let path = format!("{path}?watch=true&allowWatchBookmarks=true&resourceVersion={since}");
        let stream = api.stream(&path, |event| {
            let mut cursor = cursor.lock();
            match resource_version(&event["object"]) {
                Some(version) if version > *cursor => *cursor = version,
                _ => return,
            }
            match event["type"].as_str() {
                Some("ADDED" | "MODIFIED") => handle(&recorder, &event["object"], Presence::Changed),
                Some("DELETED") => handle(&recorder, &event["object"], Presence::Deleted),
                _ => {}
            }
        });
        if tokio::time::timeout(STREAM_TIME, stream).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Adds a state to the history unless the subject is already in it. Returns the former health if that has changed.
fn record(recorder: &Recorder, subject: Subject, health: Health, status: &str) -> Option<Health> {
    let states = &mut recorder.history().states;
    let last = states.iter().rfind(|change| change.subject == subject);
    if last.is_some_and(|last| last.status == status) {
        return None;
    }
    let former = last.map(|last| last.health);
    states.push(StateChange { at: recorder.now(), subject, health, status: status.to_owned() });
    former.filter(|former| *former != health)
}

fn record_node(recorder: &Recorder, node: &Value, presence: Presence) {
    let name = text(&node["metadata"]["name"]);
    let (health, status, why) = match presence {
        Presence::Deleted => (Health::Gone, "deleted", "Its Node object was removed from the API."),
        _ if is_ready(node) => (Health::Ready, "Ready", "Its heartbeats reach a master that has a quorum."),
        _ => (
            Health::Failed,
            "NotReady",
            "The masters get no healthy heartbeat from it. That alone does not tell them whether its pods still run.",
        ),
    };
    if record(recorder, Subject::Worker(name.to_owned()), health, status).is_some() {
        recorder.step(format!("{name} is {status}"), why);
    }
}

/// Narrates the Events that say why a pod was taken from its worker.
fn narrate_event(recorder: &Recorder, event: &Value, presence: Presence) {
    if presence != Presence::Changed || event["involvedObject"]["kind"] != "Pod" {
        return;
    }
    let (pod, message) = (text(&event["involvedObject"]["name"]), text(&event["message"]));
    match text(&event["reason"]) {
        "Fenced" => recorder.step(format!("pod {pod} is fenced"), message),
        "TaintManagerEviction" => recorder.step(
            message,
            "A pod tolerates a failed worker only for a time. Without a fence, nothing proves that it has stopped.",
        ),
        _ => {}
    }
}

fn record_pod(recorder: &Recorder, pod: &Value, presence: Presence) {
    let metadata = &pod["metadata"];
    let Some(worker) = pod["spec"]["nodeName"].as_str() else { return };
    let (health, status) = match text(&pod["status"]["phase"]) {
        _ if presence == Presence::Deleted => (Health::Gone, "deleted"),
        _ if !metadata["deletionTimestamp"].is_null() => (Health::Stopping, "Terminating"),
        "Running" if is_ready(pod) => (Health::Ready, "Running"),
        "Running" => (Health::Waiting, "not ready"),
        "Succeeded" => (Health::Stopping, "Completed"),
        "Failed" => (Health::Failed, "Failed"),
        _ => (Health::Waiting, "Pending"),
    };
    let name = match text(&metadata["namespace"]) {
        "default" => text(&metadata["name"]).to_owned(),
        namespace => format!("{namespace}/{}", text(&metadata["name"])),
    };
    let subject = Subject::Pod { name, uid: text(&metadata["uid"]).to_owned(), worker: worker.to_owned() };
    record(recorder, subject, health, status);
}
