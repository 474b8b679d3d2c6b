//! The sync loop: dispatches pod updates from the API server, static pod manifests, the PLEG and the eviction
//! manager to the pod workers, and cleans up orphaned pods. The upstream counterpart is `syncLoop` in
//! `pkg/kubelet/kubelet.go`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use client::{Informer, ObjectKey};
use component_base::Task;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};

use crate::admission::fit::has_started;
use crate::context::NodeContext;
use crate::metrics;
use crate::pleg::{self, HINT_DELAY, RELIST_INTERVAL, Relist};
use crate::pod::identity::{self, PodIdentity, runtime_uid};
use crate::pod_workers::worker::{DesiredPod, Worker, WorkerContext};
use crate::static_pods::{self, StaticPods};

/// Runs the sync loop and all pod workers until `task` is stopped.
pub(crate) async fn run(shared: Arc<WorkerContext>, pods: Informer<Pod>, task: &Task) {
    let dirty = Arc::new(Dirty::default());
    let marks = dirty.clone();
    pods.on_change(move |change| {
        for pod in change.old.iter().chain(&change.new) {
            marks.mark(pod);
        }
    });

    let (found, statics) = watch::channel(None);
    let mut sync_loop = SyncLoop {
        node: shared.node.clone(),
        shared,
        pods,
        api_synced: false,
        dirs_checked: false,
        statics,
        workers: HashMap::new(),
        tasks: JoinSet::new(),
        seen: HashMap::new(),
        relisted_at: Instant::now(),
    };
    // Load the manifests before the first relist, so that running static pods are not mistaken for orphans.
    match sync_loop.node.config.static_pods_dir.clone() {
        Some(dir) => {
            let source = static_pods::run(sync_loop.node.clone(), dir, sync_loop.pods.clone(), found);
            sync_loop.tasks.spawn(Box::pin(source));
            tokio::select! {
                _ = sync_loop.statics.wait_for(Option::is_some) => {}
                () = task.stopping() => return,
            }
            sync_loop.terminate_replaced_statics().await;
            sync_loop.update_statics();
        }
        None => {
            found.send_replace(Some(StaticPods::default()));
            sync_loop.tasks.spawn(async move { found.closed().await });
        }
    }
    let eviction = sync_loop.shared.eviction.clone();
    let hints = Arc::new(Notify::new());
    sync_loop.tasks.spawn(pleg::listen(sync_loop.node.cri.clone(), hints.clone()));
    let mut relist = tokio::time::interval(RELIST_INTERVAL);
    relist.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = task.stopping() => break,
            () = sync_loop.pods.wait_for_version(1), if !sync_loop.api_synced => sync_loop.on_api_synced(),
            () = dirty.notify.notified(), if sync_loop.api_synced => {
                for (uid, key) in dirty.take() {
                    sync_loop.update(&uid, &key);
                }
            }
            Ok(()) = sync_loop.statics.changed() => sync_loop.update_statics(),
            () = eviction.changed.notified() => sync_loop.wake_victims(),
            _ = relist.tick() => sync_loop.relist().await,
            () = hints.notified() => {
                tokio::time::sleep(HINT_DELAY).await;
                relist.reset_at(Instant::now() + RELIST_INTERVAL);
                sync_loop.relist().await;
            }
            Some(ended) = sync_loop.tasks.join_next_with_id() => sync_loop.on_worker_exit(ended),
        }
    }
    // Aborting workers is safe: the next kubelet resumes from the runtime's state.
    sync_loop.tasks.shutdown().await;
}

/// Pods with unprocessed changes, by UID. Bounded by the number of pods.
#[derive(Default)]
struct Dirty {
    pods: Mutex<BTreeMap<String, ObjectKey>>,
    notify: Notify,
}

impl Dirty {
    fn mark(&self, pod: &Pod) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.pods.lock().insert(uid, ObjectKey::of(pod));
        self.notify.notify_one();
    }

    fn take(&self) -> BTreeMap<String, ObjectKey> {
        std::mem::take(&mut *self.pods.lock())
    }
}

struct WorkerHandle {
    desired: watch::Sender<DesiredPod>,
    changed: Arc<Notify>,
    task: Id,
}

struct SyncLoop {
    node: Arc<NodeContext>,
    shared: Arc<WorkerContext>,
    pods: Informer<Pod>,
    /// Whether the pod informer has synced. Until then, only static pods are started and no pod is treated as
    /// an orphan.
    api_synced: bool,
    /// Whether the pod directories left by a previous kubelet have been checked for orphans.
    dirs_checked: bool,
    statics: watch::Receiver<Option<StaticPods>>,
    workers: HashMap<String, WorkerHandle>,
    /// The pod workers, the static pod source and the runtime event listener.
    tasks: JoinSet<()>,
    /// Sandbox and container states from the previous relist, by pod UID.
    seen: HashMap<String, BTreeSet<(String, i32)>>,
    relisted_at: Instant,
}

impl SyncLoop {
    /// Handles the first informer sync: accounts for already started pods before any new pod is admitted.
    fn on_api_synced(&mut self) {
        self.api_synced = true;
        // Static pods are accounted for by their workers, so skip their mirror pods.
        let counts = |pod: &Pod| has_started(pod) && identity::mirrored(pod).is_none();
        for pod in self.pods.list().iter().filter(|pod| counts(pod)) {
            self.shared.admitted.insert(pod);
        }
        self.shared.admitted.complete();
    }

    /// Sends a pod's latest state to its worker, starting one if necessary.
    fn update(&mut self, uid: &str, key: &ObjectKey) {
        let pod = self.pods.get(key).filter(|pod| pod.metadata.uid.as_deref() == Some(uid));
        if let Some(pod) = pod.as_ref().filter(|pod| identity::mirrored(pod).is_some()) {
            // A mirror pod is never run; it only receives the status of its static pod.
            if let Some(handle) = self.workers.get(runtime_uid(pod)) {
                handle.desired.send_modify(|desired| desired.mirror = Some(pod.clone()));
            }
            return;
        }
        match (self.workers.get(uid), pod) {
            (Some(handle), Some(pod)) => {
                handle.desired.send_replace(DesiredPod { pod, mirror: None, gone: false });
            }
            (Some(handle), None) => {
                handle.desired.send_modify(|desired| desired.gone = true);
            }
            (None, Some(pod)) => self.start(uid.to_owned(), DesiredPod { pod, mirror: None, gone: false }),
            (None, None) => {}
        }
    }

    /// Terminates static pods whose manifests were removed and starts new ones. A new pod waits until any
    /// predecessor with the same name has terminated.
    fn update_statics(&mut self) {
        let statics = self.statics.borrow_and_update().clone().unwrap_or_default();
        for (uid, handle) in &self.workers {
            handle.desired.send_if_modified(|desired| {
                let removed =
                    identity::is_static(&desired.pod) && !desired.gone && !statics.contains_key(uid);
                desired.gone |= removed;
                removed
            });
        }
        for (uid, pod) in statics.iter() {
            let key = ObjectKey::of(&**pod);
            let taken = |handle: &WorkerHandle| ObjectKey::of(&*handle.desired.borrow().pod) == key;
            if !self.workers.contains_key(uid) && !self.workers.values().any(taken) {
                let mirror = self.pods.get(&key).filter(|mirror| runtime_uid(mirror) == uid);
                self.start(uid.clone(), DesiredPod { pod: pod.clone(), mirror, gone: false });
            }
        }
    }

    /// Terminates static pods whose manifests changed while the kubelet was down, so that none runs twice.
    async fn terminate_replaced_statics(&mut self) {
        let statics = self.statics.borrow().clone().unwrap_or_default();
        for (uid, old) in pleg::relist(&*self.node.cri).await.unwrap_or_default().owners {
            let has_successor = statics.values().any(|new| ObjectKey::of(&**new) == ObjectKey::of(&old));
            if has_successor && !statics.contains_key(&uid) {
                self.start(uid, DesiredPod { pod: Arc::new(old), mirror: None, gone: true });
            }
        }
    }

    /// Wakes the workers of evicted pods, or all of them during a shutdown.
    fn wake_victims(&self) {
        let is_shutting_down = self.shared.eviction.shutdown().is_some();
        let victims = self
            .workers
            .iter()
            .filter(|(uid, _)| is_shutting_down || self.shared.eviction.victim(uid).is_some());
        victims.for_each(|(_, handle)| handle.changed.notify_one());
    }

    fn start(&mut self, uid: String, desired: DesiredPod) {
        let (sender, receiver) = watch::channel(desired);
        let changed = Arc::new(Notify::new());
        let worker = Worker::new(self.shared.clone(), receiver, changed.clone());
        let task = self.tasks.spawn(Box::pin(worker.run())).id();
        self.workers.insert(uid, WorkerHandle { desired: sender, changed, task });
    }

    /// Removes an exited worker, and restarts it if it panicked.
    fn on_worker_exit(&mut self, ended: Result<(Id, ()), tokio::task::JoinError>) {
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
            tracing::error!(uid, "pod worker panicked; restarting");
            let desired = handle.desired.borrow().clone();
            self.start(uid, desired);
        }
        // A static pod may have been waiting for this pod to terminate.
        self.update_statics();
    }

    /// Relists the runtime, wakes the workers of changed pods, and starts workers to terminate orphaned pods.
    async fn relist(&mut self) {
        let previous = std::mem::replace(&mut self.relisted_at, Instant::now());
        metrics::RELIST_INTERVAL.with([]).observe(previous.elapsed().as_secs_f64());
        let listed = match pleg::relist(&*self.node.cri).await {
            Ok(listed) => listed,
            Err(error) => {
                tracing::debug!(%error, "failed to list pods through CRI");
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
                    } else if self.api_synced {
                        tracing::info!(uid, pod = %key, "terminating orphaned pod");
                        let pod = Arc::new(orphan.clone());
                        self.start(uid.clone(), DesiredPod { pod, mirror: None, gone: true });
                    }
                }
            }
        }
        for (uid, handle) in &self.workers {
            if self.seen.contains_key(uid) && !listed.states.contains_key(uid) {
                handle.changed.notify_one();
            }
        }
        if self.api_synced && !std::mem::replace(&mut self.dirs_checked, true) {
            self.clean_up_orphaned_dirs(&listed);
        }
        self.seen = listed.states;
    }

    /// Cleans up pods of which only a directory remains. Their volumes would otherwise stay mounted.
    fn clean_up_orphaned_dirs(&mut self, listed: &Relist) {
        let (pods, statics) = (self.pods.list(), self.statics.borrow().clone().unwrap_or_default());
        let mut left = identity::pods_on_disk(&self.node.config);
        left.retain(|PodIdentity { uid, .. }| {
            let is_wanted = statics.contains_key(uid) || pods.iter().any(|pod| runtime_uid(pod) == uid);
            !is_wanted && !listed.owners.contains_key(uid) && !self.workers.contains_key(uid)
        });
        for PodIdentity { namespace, name, uid } in left {
            tracing::info!(uid, name, namespace, "removing orphaned pod directory");
            let (namespace, name) = (Some(namespace), Some(name));
            let metadata = ObjectMeta { name, namespace, uid: Some(uid.clone()), ..ObjectMeta::default() };
            let pod = Arc::new(Pod { metadata, ..Pod::default() });
            self.start(uid, DesiredPod { pod, mirror: None, gone: true });
        }
    }
}
