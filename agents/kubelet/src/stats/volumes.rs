//! The usage of claims, and of inline CSI and NFS volumes. The upstream counterpart is the volume stat calculator in
//! `pkg/kubelet/server/stats`.
//!
//! Each volume has a task of its own, and readers see only finished measurements. A mount that hangs therefore costs
//! one thread and its own sample.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, Volume};
use client::volume_claims::claim_name;
use component_base::{Backoff, BlockingQueue, env};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use transport::BoxError;

use crate::admission::fit::has_started;
use crate::pod::identity::{PodIdentity, runtime_uid};
use crate::volumes::manager::{Meter, VolumeManager, used_external};
use crate::volumes::usage::Usage;

/// Interval between measurements, as upstream.
const INTERVAL: Duration = Duration::from_secs(60);
/// The first retries are early, because a restarted kubelet does not know its CSI drivers at once.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), INTERVAL);
/// Time after which a file system counts as hung.
const FILE_SYSTEM_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest measurement of one volume of one pod.
#[derive(Clone)]
pub(crate) struct Sample {
    pub(crate) pod: PodIdentity,
    pub(crate) volume: String,
    pub(crate) claim: Option<String>,
    pub(crate) at: Timestamp,
    pub(crate) usage: Usage,
}

struct Tracked {
    /// `None` while the volume cannot be measured. An old value would hide that from an alert.
    latest: watch::Receiver<Option<Sample>>,
    _task: AbortOnDropHandle<()>,
}

/// The volumes that are being measured, by pod UID.
#[derive(Default)]
pub(crate) struct VolumeStats(Mutex<BTreeMap<String, Vec<Tracked>>>);

impl VolumeStats {
    /// Measures the volumes of the `admitted` pods from when their status in `published` shows a start, and no others.
    /// The pods need not be running, because a pod whose volume is full often crashes.
    // When this was inlined, rustc 1.100.1 compiled its caller in either of two ways, so builds were not reproducible.
    #[inline(never)]
    pub(super) fn track(&self, manager: &Arc<VolumeManager>, admitted: &[Arc<Pod>], published: &[Arc<Pod>]) {
        let started: BTreeSet<&str> =
            published.iter().filter(|pod| has_started(pod)).map(|pod| runtime_uid(pod)).collect();
        let mut tracked = self.0.lock();
        tracked.retain(|uid, _| admitted.iter().any(|pod| runtime_uid(pod) == uid));
        for pod in admitted.iter().filter(|pod| started.contains(runtime_uid(pod))) {
            let start = |volume: &Volume| {
                let (sender, latest) = watch::channel(None);
                let task =
                    tokio::spawn(Box::pin(follow(manager.clone(), pod.clone(), volume.clone(), sender)));
                Tracked { latest, _task: AbortOnDropHandle::new(task) }
            };
            tracked
                .entry(runtime_uid(pod).to_owned())
                .or_insert_with(|| used_external(pod).into_iter().map(start).collect());
        }
    }

    pub(crate) fn samples(&self) -> Vec<Sample> {
        self.0.lock().values().flatten().filter_map(|volume| volume.latest.borrow().clone()).collect()
    }
}

async fn follow(
    manager: Arc<VolumeManager>,
    pod: Arc<Pod>,
    volume: Volume,
    latest: watch::Sender<Option<Sample>>,
) {
    let identity = PodIdentity::of(&pod);
    let mut backoff = RETRY;
    let meter = loop {
        match manager.meter(&pod, &volume).await {
            Ok(meter) => break meter,
            Err(error) => tracing::debug!(%error, volume = volume.name, "failed to resolve volume"),
        }
        backoff.wait().await;
    };
    backoff.reset();
    let queue = BlockingQueue::new("the volume", FILE_SYSTEM_TIMEOUT);
    loop {
        match measure(&meter, &identity.uid, &queue).await {
            Ok(usage) => {
                latest.send_replace(usage.map(|usage| Sample {
                    pod: identity.clone(),
                    volume: volume.name.clone(),
                    claim: claim_name(&pod, &volume),
                    at: env::now(),
                    usage,
                }));
                backoff.reset();
                tokio::time::sleep(INTERVAL).await;
            }
            Err(error) => {
                latest.send_replace(None);
                if backoff.failures() == 0 {
                    tracing::warn!(%error, pod = identity.log_name(), volume = volume.name, "failed to measure volume");
                }
                backoff.wait().await;
            }
        }
    }
}

async fn measure(meter: &Meter, uid: &str, queue: &BlockingQueue) -> Result<Option<Usage>, BoxError> {
    match meter {
        Meter::FileSystem(path) => {
            let path = path.clone();
            Ok(Some(queue.run(move || Usage::of_file_system(&path)).await??))
        }
        Meter::Driver(csi, name) => Ok(csi.usage(uid, name).await?),
        Meter::Unavailable => Ok(None),
    }
}
