//! Pods: one worker task each, which looks at what the runtime has, plans, executes and reports.

pub(crate) mod action;
mod admit;
pub(crate) mod backoff;
pub(crate) mod cgroups;
pub(crate) mod config;
pub(crate) mod env;
mod env_file;
pub(crate) mod ephemeral;
pub(crate) mod execute;
pub(crate) mod fields;
pub(crate) mod identity;
mod image;
mod image_volumes;
mod last_words;
pub(crate) mod observe;
pub(crate) mod plan;
#[cfg(test)]
mod plan_tests;
pub(crate) mod probes;
mod remembered;
mod report;
mod resize;
pub(crate) mod resources;
pub(crate) mod room;
pub(crate) mod rotation;
pub(crate) mod sources;
mod static_pods;
pub(crate) mod status;
#[cfg(test)]
mod status_tests;
pub(crate) mod turns;
mod worker;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use client::{Informer, ObjectKey};
use containerd_client::services::v1::SubscribeRequest;
use containerd_client::services::v1::events_client::EventsClient;
use tokio::sync::{Notify, watch};
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::cri::{Cri, CriError};
use execute::Node;
use identity::{POD_NAME, POD_NAMESPACE, POD_UID, PodIdentity, runtime_uid};
use static_pods::StaticPods;
use worker::{Wanted, Worker};

/// How often the runtime is asked what it has.
const RELIST: Duration = Duration::from_secs(1);
/// After a hint from the runtime more usually follow at once.
const HINT_DELAY: Duration = Duration::from_millis(20);

/// Keeps the workers of all pods of a node until `stop`.
pub(crate) async fn run(node: Arc<Node>, pods: Informer<Pod>, stop: CancellationToken) {
    let dirty = Arc::new(Dirty::default());
    let marks = dirty.clone();
    pods.on_change(move |change| {
        for pod in change.old.iter().chain(&change.new) {
            marks.mark(pod);
        }
    });

    let (found, statics) = watch::channel(None);
    let mut manager = Manager {
        node,
        pods,
        api_was_heard: false,
        folders_were_seen: false,
        statics,
        workers: HashMap::new(),
        tasks: JoinSet::new(),
        seen: HashMap::new(),
    };
    // What runs of the node's own pods must not be taken for an orphan.
    match manager.node.config.static_pods_dir.clone() {
        Some(folder) => {
            let keep = static_pods::keep(manager.node.clone(), folder, manager.pods.clone(), found);
            manager.tasks.spawn(Box::pin(keep));
            tokio::select! {
                _ = manager.statics.wait_for(Option::is_some) => {}
                () = stop.cancelled() => return,
            }
            manager.end_replaced_statics().await;
            manager.update_statics();
        }
        None => {
            found.send_replace(Some(StaticPods::default()));
            manager.tasks.spawn(async move { found.closed().await });
        }
    }
    let victims = manager.node.clone();
    let hints = Arc::new(Notify::new());
    manager.tasks.spawn(listen(manager.node.cri.clone(), hints.clone()));
    let mut relist = tokio::time::interval(RELIST);
    relist.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = manager.pods.wait_for_version(1), if !manager.api_was_heard => manager.hear_api(),
            () = dirty.notify.notified(), if manager.api_was_heard => {
                for (uid, key) in dirty.take() {
                    manager.update(&uid, &key);
                }
            }
            Ok(()) = manager.statics.changed() => manager.update_statics(),
            () = victims.eviction.changed.notified() => manager.wake_victims(),
            _ = relist.tick() => manager.relist().await,
            () = hints.notified() => {
                tokio::time::sleep(HINT_DELAY).await;
                relist.reset_at(Instant::now() + RELIST);
                manager.relist().await;
            }
            Some(ended) = manager.tasks.join_next_with_id() => manager.forget(ended),
        }
    }
    // Workers end where they are: what they did is observed by the next kubelet.
    manager.tasks.shutdown().await;
}

/// The pods that changed, by UID. Bounded by the pods there are.
#[derive(Default)]
struct Dirty {
    pods: Mutex<BTreeMap<String, ObjectKey>>,
    notify: Notify,
}

impl Dirty {
    fn mark(&self, pod: &Pod) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.pods.lock().unwrap_or_else(PoisonError::into_inner).insert(uid, ObjectKey::of(pod));
        self.notify.notify_one();
    }

    fn take(&self) -> BTreeMap<String, ObjectKey> {
        std::mem::take(&mut *self.pods.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

struct Handle {
    wanted: watch::Sender<Wanted>,
    changed: Arc<Notify>,
    task: Id,
}

struct Manager {
    node: Arc<Node>,
    pods: Informer<Pod>,
    /// Whether `pods` was listed. Until then only the node's own pods are begun, and what else the runtime has
    /// is left as it is: nobody knows yet whether it is wanted.
    api_was_heard: bool,
    /// Whether the folders that an earlier kubelet left were looked at.
    folders_were_seen: bool,
    statics: watch::Receiver<Option<StaticPods>>,
    workers: HashMap<String, Handle>,
    /// The workers, and the listener for hints.
    tasks: JoinSet<()>,
    /// What the runtime had of each pod when it was last asked.
    seen: HashMap<String, BTreeSet<(String, i32)>>,
}

impl Manager {
    /// What has begun takes its room before anything new asks for some.
    fn hear_api(&mut self) {
        self.api_was_heard = true;
        // A static pod takes its own, not its mirror.
        let counts = |pod: &Pod| room::has_begun(pod) && identity::mirrored(pod).is_none();
        for pod in self.pods.list().iter().filter(|pod| counts(pod)) {
            self.node.admitted.insert(pod);
        }
        self.node.admitted.complete();
    }

    /// Tells a pod's worker what is wanted now, and starts one if there is none.
    fn update(&mut self, uid: &str, key: &ObjectKey) {
        let pod = self.pods.get(key).filter(|pod| pod.metadata.uid.as_deref() == Some(uid));
        if let Some(pod) = pod.as_ref().filter(|pod| identity::mirrored(pod).is_some()) {
            // A mirror pod is not run: it is where its static pod's status goes.
            if let Some(handle) = self.workers.get(runtime_uid(pod)) {
                handle.wanted.send_modify(|wanted| wanted.mirror = Some(pod.clone()));
            }
            return;
        }
        match (self.workers.get(uid), pod) {
            (Some(handle), Some(pod)) => {
                handle.wanted.send_replace(Wanted { pod, mirror: None, gone: false });
            }
            (Some(handle), None) => {
                handle.wanted.send_modify(|wanted| wanted.gone = true);
            }
            (None, Some(pod)) => self.start(uid.to_owned(), Wanted { pod, mirror: None, gone: false }),
            (None, None) => {}
        }
    }

    /// Ends the static pods whose files are gone and starts the new ones, each after an older one of the
    /// same name has ended.
    fn update_statics(&mut self) {
        let statics = self.statics.borrow_and_update().clone().unwrap_or_default();
        for (uid, handle) in &self.workers {
            handle.wanted.send_if_modified(|wanted| {
                let ends = identity::is_static(&wanted.pod) && !wanted.gone && !statics.contains_key(uid);
                wanted.gone |= ends;
                ends
            });
        }
        for (uid, pod) in statics.iter() {
            let key = ObjectKey::of(&**pod);
            let taken = |handle: &Handle| ObjectKey::of(&*handle.wanted.borrow().pod) == key;
            if !self.workers.contains_key(uid) && !self.workers.values().any(taken) {
                let mirror = self.pods.get(&key).filter(|mirror| runtime_uid(mirror) == uid);
                self.start(uid.clone(), Wanted { pod: pod.clone(), mirror, gone: false });
            }
        }
    }

    /// Ends what an earlier kubelet began of files that have changed since, so that no static pod runs twice.
    async fn end_replaced_statics(&mut self) {
        let statics = self.statics.borrow().clone().unwrap_or_default();
        for (uid, old) in self.list().await.unwrap_or_default().owners {
            let has_successor = statics.values().any(|new| ObjectKey::of(&**new) == ObjectKey::of(&old));
            if has_successor && !statics.contains_key(&uid) {
                self.start(uid, Wanted { pod: Arc::new(old), mirror: None, gone: true });
            }
        }
    }

    /// Lets the workers see that their pods have to go.
    fn wake_victims(&self) {
        let victims = self.workers.iter().filter(|(uid, _)| self.node.eviction.verdict(uid).is_some());
        victims.for_each(|(_, handle)| handle.changed.notify_one());
    }

    fn start(&mut self, uid: String, wanted: Wanted) {
        let (sender, receiver) = watch::channel(wanted);
        let changed = Arc::new(Notify::new());
        let worker = Worker::new(self.node.clone(), receiver, changed.clone());
        let task = self.tasks.spawn(Box::pin(worker.run())).id();
        self.workers.insert(uid, Handle { wanted: sender, changed, task });
    }

    /// A worker ended. If it did so with a panic and its pod is still there, it gets a new one.
    fn forget(&mut self, ended: Result<(Id, ()), tokio::task::JoinError>) {
        let (id, panicked) = match &ended {
            Ok((id, ())) => (*id, false),
            Err(error) => (error.id(), true),
        };
        let Some(uid) = self.workers.iter().find(|(_, handle)| handle.task == id).map(|(uid, _)| uid.clone())
        else {
            return;
        };
        let handle = self.workers.remove(&uid);
        if let (true, Some(handle)) = (panicked, handle) {
            tracing::error!(uid, "a pod's worker failed and is started again");
            let wanted = handle.wanted.borrow().clone();
            self.start(uid, wanted);
        }
        // A static pod may have waited for this one's end.
        self.update_statics();
    }

    /// Asks the runtime what it has, wakes the workers of pods that changed, and takes care of what
    /// belongs to no pod.
    async fn relist(&mut self) {
        let listed = match self.list().await {
            Ok(listed) => listed,
            Err(error) => {
                tracing::debug!(%error, "the runtime cannot be listed");
                return;
            }
        };
        for (uid, orphan) in &listed.owners {
            match self.workers.get(uid) {
                Some(handle) if listed.states.get(uid) != self.seen.get(uid) => handle.changed.notify_one(),
                Some(_) => {}
                None => {
                    let key = ObjectKey::of(orphan);
                    if self.pods.get(&key).is_some_and(|pod| pod.metadata.uid.as_deref() == Some(uid)) {
                        self.update(uid, &key);
                    } else if self.statics.borrow().as_ref().is_some_and(|statics| statics.contains_key(uid))
                    {
                        self.update_statics();
                    } else if self.api_was_heard {
                        tracing::info!(uid, pod = %key, "the runtime has a pod that nobody wants");
                        let pod = Arc::new(orphan.clone());
                        self.start(uid.clone(), Wanted { pod, mirror: None, gone: true });
                    }
                }
            }
        }
        for (uid, handle) in &self.workers {
            if self.seen.contains_key(uid) && !listed.states.contains_key(uid) {
                handle.changed.notify_one();
            }
        }
        if self.api_was_heard && !std::mem::replace(&mut self.folders_were_seen, true) {
            self.end_abandoned(&listed);
        }
        self.seen = listed.states;
    }

    /// Ends pods of which the runtime has nothing and nobody knows any more, but whose folders an earlier kubelet
    /// had made: their volumes would stay mounted.
    fn end_abandoned(&mut self, listed: &Listed) {
        let (pods, statics) = (self.pods.list(), self.statics.borrow().clone().unwrap_or_default());
        let mut left = identity::left_behind(&self.node.config);
        left.retain(|PodIdentity { uid, .. }| {
            let is_wanted = statics.contains_key(uid) || pods.iter().any(|pod| runtime_uid(pod) == uid);
            !is_wanted && !listed.owners.contains_key(uid) && !self.workers.contains_key(uid)
        });
        for PodIdentity { namespace, name, uid } in left {
            tracing::info!(uid, name, namespace, "the folder of a pod that is gone is removed");
            let (namespace, name) = (Some(namespace), Some(name));
            let metadata = ObjectMeta { name, namespace, uid: Some(uid.clone()), ..ObjectMeta::default() };
            let pod = Arc::new(Pod { metadata, ..Pod::default() });
            self.start(uid, Wanted { pod, mirror: None, gone: true });
        }
    }

    async fn list(&self) -> Result<Listed, CriError> {
        let mut listed = Listed::default();
        for sandbox in self.node.cri.sandboxes(&[]).await? {
            let label = |key: &str| sandbox.labels.get(key).cloned();
            let Some(uid) = label(POD_UID) else { continue };
            let metadata = ObjectMeta {
                name: label(POD_NAME),
                namespace: label(POD_NAMESPACE),
                uid: Some(uid.clone()),
                ..ObjectMeta::default()
            };
            listed.owners.insert(uid.clone(), Pod { metadata, ..Pod::default() });
            listed.states.entry(uid).or_default().insert((sandbox.id, sandbox.state));
        }
        for container in self.node.cri.containers(&[]).await? {
            let Some(uid) = container.labels.get(POD_UID) else { continue };
            listed.states.entry(uid.clone()).or_default().insert((container.id, container.state));
        }
        Ok(listed)
    }
}

#[derive(Default)]
struct Listed {
    /// The pods that sandboxes belong to, as far as their labels say.
    owners: HashMap<String, Pod>,
    states: HashMap<String, BTreeSet<(String, i32)>>,
}

/// Turns containerd's events into hints to look, for ever.
async fn listen(cri: Cri, hints: Arc<Notify>) {
    loop {
        let mut events = EventsClient::new(cri.channel());
        // Who starts something looks by itself, and each hint has all of the node listed.
        let filters = ["/tasks/exit", "/tasks/oom"];
        let filters = filters.map(|topic| format!("namespace==k8s.io,topic=={topic}")).to_vec();
        if let Ok(stream) = events.subscribe(SubscribeRequest { filters }).await {
            let mut stream = stream.into_inner();
            while let Ok(Some(_)) = stream.message().await {
                hints.notify_one();
            }
        }
        tokio::time::sleep(RELIST).await;
    }
}
