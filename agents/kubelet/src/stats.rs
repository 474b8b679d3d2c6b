//! Periodically collects node, pod, container and volume resource usage for `/stats/summary`,
//! `/metrics/resource` and the eviction manager. The upstream counterpart is the CRI stats provider in
//! `pkg/kubelet/stats`.

pub(crate) mod machine;
pub(crate) mod volumes;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Pod;
use component_base::env;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::admission::fit::AdmittedPods;
use crate::cgroups;
use crate::cgroups::hierarchy::Hierarchy;
use crate::context::NodeContext;
use crate::cri::{Cri, CriError};
use crate::pod::identity::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID, PodIdentity, runtime_uid};
use crate::pod::resources::{has_storage_limit, value};
use crate::pod::spec;
use crate::remote_runtime::RemoteRuntime;
use crate::stats::machine::{DiskUsage, FileSystem, MachineUsage};
use crate::stats::volumes::VolumeStats;
use crate::volumes::manager::VolumeManager;

/// Collection interval, which is also the window of CPU usage rates.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);
/// Interval for measuring volumes without a size limit, as upstream. Each measurement walks the directory
/// tree.
const UNLIMITED_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the second collection, which is short because rates need two samples.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);

/// Resource usage at one point in time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) at: Timestamp,
    pub(crate) machine: MachineUsage,
    /// Node CPU usage since the previous snapshot, in nanocores.
    pub(crate) nano_cores: Option<u64>,
    /// The filesystem that holds pod volumes (`nodefs`).
    pub(crate) node_fs: FileSystem,
    /// The filesystem that holds images and writable layers (`imagefs`).
    pub(crate) image_fs: FileSystem,
    /// Space used by images on `image_fs`.
    pub(crate) images_bytes: u64,
    /// The memory that pods can still take before their common limit, in bytes.
    pub(crate) pods_memory_available_bytes: Option<u64>,
    /// The usage of pods with a running container, by runtime UID.
    pub(crate) pods: BTreeMap<String, PodUsage>,
    /// What each pod with a container or a volume holds, by runtime UID.
    pub(crate) holdings: BTreeMap<String, Holdings>,
    /// The time of the oldest measurement of a disk in `holdings`.
    pub(crate) disks_at: Timestamp,
}

/// What evicting a pod would free. A pod that has filled the disk often has no running container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holdings {
    /// The sum of writable layers, logs and `volumes`.
    pub(crate) disk: DiskUsage,
    /// Processes and threads.
    pub(crate) processes: u64,
    volumes: BTreeMap<String, DiskUsage>,
}

/// Resource usage of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodUsage {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) containers: Vec<ContainerUsage>,
    /// Disk usage, by volume name. Values for volumes without a limit may be a minute old.
    pub(crate) volumes: BTreeMap<String, DiskUsage>,
}

impl PodUsage {
    pub(crate) fn working_set_bytes(&self) -> u64 {
        self.containers.iter().map(|container| container.working_set_bytes).sum()
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        let containers: u64 = self.containers.iter().map(ContainerUsage::disk_bytes).sum();
        containers + self.volumes.values().map(|volume| volume.bytes).sum::<u64>()
    }
}

/// Resource usage of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerUsage {
    pub(crate) id: String,
    pub(crate) name: String,
    /// The digest of the image, as the runtime reports it.
    pub(crate) image: String,
    pub(crate) created: Timestamp,
    /// The time at which the runtime took the sample.
    pub(crate) at: Timestamp,
    pub(crate) cpu_nanoseconds: u64,
    /// CPU usage since the previous snapshot, in nanocores.
    pub(crate) nano_cores: Option<u64>,
    pub(crate) memory_bytes: u64,
    pub(crate) working_set_bytes: u64,
    pub(crate) rss_bytes: u64,
    pub(crate) page_faults: u64,
    pub(crate) major_page_faults: u64,
    /// Size of the writable layer.
    pub(crate) layer_bytes: u64,
    pub(crate) layer_inodes: u64,
    pub(crate) log_bytes: u64,
}

impl ContainerUsage {
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.layer_bytes + self.log_bytes
    }
}

/// Publishes the latest snapshot.
#[derive(Default)]
pub(crate) struct Stats {
    latest: watch::Sender<Arc<Snapshot>>,
    is_walk_requested: AtomicBool,
    pub(crate) volumes: VolumeStats,
}

impl Stats {
    /// Makes the next snapshot measure the volumes without a limit too.
    pub(crate) fn request_walk(&self) {
        self.is_walk_requested.store(true, Ordering::Relaxed);
    }

    pub(crate) fn latest(&self) -> Arc<Snapshot> {
        self.latest.borrow().clone()
    }

    /// Subscribes to future snapshots.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.latest.subscribe()
    }
}

/// Collects snapshots periodically.
pub(crate) async fn run(stats: Arc<Stats>, node: Arc<NodeContext>, pods: Informer<Pod>) {
    let mut pause = FIRST_INTERVAL;
    let mut all_walked = (Instant::now(), env::now());
    loop {
        let is_requested = stats.is_walk_requested.swap(false, Ordering::Relaxed);
        let walks_all = is_requested || all_walked.0.elapsed() >= UNLIMITED_INTERVAL;
        match measure(&node, &pods, stats.latest(), walks_all).await {
            Ok(mut snapshot) => {
                if walks_all {
                    all_walked = (Instant::now(), snapshot.at);
                }
                snapshot.disks_at = snapshot.disks_at.min(all_walked.1);
                stats.latest.send_replace(Arc::new(snapshot));
            }
            Err(error) => tracing::debug!(%error, "failed to collect container stats"),
        }
        tokio::time::sleep(pause).await;
        pause = INTERVAL;
    }
}

/// Keeps the volumes of started pods measured.
pub(crate) async fn track_volumes(
    stats: Arc<Stats>,
    manager: Arc<VolumeManager>,
    admitted: Arc<AdmittedPods>,
    pods: Informer<Pod>,
) {
    let mut snapshots = stats.watch();
    while snapshots.changed().await.is_ok() {
        stats.volumes.track(&manager, &admitted.list(), &pods.list());
    }
}

async fn measure(
    node: &NodeContext,
    pods: &Informer<Pod>,
    before: Arc<Snapshot>,
    walks_all: bool,
) -> Result<Snapshot, CriError> {
    let stats = node.cri.stats().await?;
    let containers: HashMap<String, cri::Container> =
        node.cri.containers(&[]).await?.into_iter().map(|c| (c.id.clone(), c)).collect();
    let images_bytes = RemoteRuntime::of(&*node.cri)?.image_bytes().await.unwrap_or_default();
    let at = env::now();
    let mut snapshot = Snapshot { at, disks_at: at, images_bytes, ..Snapshot::default() };
    for stats in stats {
        add_layer(&mut snapshot, &stats);
        if let Some((uid, pod, container)) = usage(stats, &containers) {
            snapshot.pods.entry(uid).or_insert(pod).containers.push(container);
        }
    }
    let targets: Vec<(String, DiskTargets)> = pods.list().iter().map(|pod| disk_targets(node, pod)).collect();
    let root = node.config.root_dir.clone();
    let images = node.config.containerd_root();
    let hierarchy = Hierarchy::of(&node.config);
    let known = before.clone();
    // Directory walks block on disk I/O.
    let walked = tokio::task::spawn_blocking(move || {
        for (uid, targets) in targets {
            if !snapshot.holdings.contains_key(&uid)
                && !targets.volumes.iter().any(|(_, path, _)| path.exists())
            {
                continue;
            }
            let holdings = snapshot.holdings.entry(uid.clone()).or_default();
            targets.walk(holdings, if walks_all { None } else { known.holdings.get(&uid) });
            let cgroups = hierarchy.pod_in_any_class(&uid);
            holdings.processes = cgroups.iter().filter_map(|cgroup| cgroups::processes(cgroup)).sum();
            if let Some(pod) = snapshot.pods.get_mut(&uid) {
                pod.volumes.clone_from(&holdings.volumes);
                for container in &mut pod.containers {
                    container.log_bytes = machine::disk_usage(&targets.logs.join(&container.name)).bytes;
                }
            }
        }
        snapshot.machine = MachineUsage::read();
        snapshot.pods_memory_available_bytes = cgroups::memory_available_bytes(&hierarchy.root());
        snapshot.node_fs = FileSystem::of(&root);
        snapshot.image_fs = FileSystem::of(if images.exists() { &images } else { &root });
        snapshot
    });
    let mut snapshot =
        walked.await.map_err(|error| CriError { code: tonic::Code::Internal, message: error.to_string() })?;
    rates(&before, &mut snapshot);
    Ok(snapshot)
}

/// Adds the writable layer of a container, which may have exited, to its pod's holdings.
fn add_layer(snapshot: &mut Snapshot, stats: &cri::ContainerStats) {
    let Some(uid) = stats.attributes.as_ref().and_then(|attributes| attributes.labels.get(POD_UID)) else {
        return;
    };
    let holdings = snapshot.holdings.entry(uid.clone()).or_default();
    let Some(layer) = &stats.writable_layer else { return };
    let number = |value: &Option<cri::UInt64Value>| value.as_ref().map_or(0, |value| value.value);
    holdings.disk += DiskUsage { bytes: number(&layer.used_bytes), inodes: number(&layer.inodes_used) };
    // The runtime measures layers on its own schedule. An exited container may have none.
    if stats.cpu.is_some() {
        snapshot.disks_at = snapshot.disks_at.min(time(layer.timestamp));
    }
}

/// Returns the current memory usage of a pod's containers, by container ID.
pub(crate) async fn memory_bytes(cri: &dyn Cri, uid: &str) -> Result<BTreeMap<String, u64>, CriError> {
    let all = cri.stats().await?.into_iter().filter_map(|stats| usage(stats, &HashMap::new()));
    let own = all.filter(|(of, ..)| of == uid);
    Ok(own.map(|(_, _, container)| (container.id, container.memory_bytes)).collect())
}

fn usage(
    stats: cri::ContainerStats,
    containers: &HashMap<String, cri::Container>,
) -> Option<(String, PodUsage, ContainerUsage)> {
    let attributes = stats.attributes?;
    let label = |name: &str| attributes.labels.get(name).cloned();
    let number = |value: Option<cri::UInt64Value>| value.map(|value| value.value).unwrap_or_default();
    let (cpu, memory) = (stats.cpu?, stats.memory?);
    let layer = stats.writable_layer.unwrap_or_default();
    let pod = PodUsage { namespace: label(POD_NAMESPACE)?, name: label(POD_NAME)?, ..PodUsage::default() };
    let listed = containers.get(&attributes.id);
    let container = ContainerUsage {
        name: label(CONTAINER_NAME)?,
        image: listed.map(|container| container.image_ref.clone()).unwrap_or_default(),
        created: time(listed.map_or(0, |container| container.created_at)),
        at: time(cpu.timestamp),
        cpu_nanoseconds: number(cpu.usage_core_nano_seconds),
        nano_cores: None,
        working_set_bytes: number(memory.working_set_bytes),
        memory_bytes: number(memory.usage_bytes).max(number(memory.working_set_bytes)),
        rss_bytes: number(memory.rss_bytes),
        page_faults: number(memory.page_faults),
        major_page_faults: number(memory.major_page_faults),
        layer_bytes: number(layer.used_bytes),
        layer_inodes: number(layer.inodes_used),
        log_bytes: 0,
        id: attributes.id.clone(),
    };
    Some((label(POD_UID)?, pod, container))
}

fn time(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or_default()
}

/// Computes the CPU usage rates in `now` from the counters in `before`.
fn rates(before: &Snapshot, now: &mut Snapshot) {
    now.nano_cores = rate((before.machine.cpu_nanoseconds, before.at), (now.machine.cpu_nanoseconds, now.at));
    let known: HashMap<&str, &ContainerUsage> = before
        .pods
        .values()
        .flat_map(|pod| &pod.containers)
        .map(|container| (container.id.as_str(), container))
        .collect();
    for container in now.pods.values_mut().flat_map(|pod| &mut pod.containers) {
        container.nano_cores = known.get(container.id.as_str()).and_then(|old| {
            // The runtime may return a cached sample; keep the previous rate then.
            if old.at == container.at {
                return old.nano_cores;
            }
            rate((old.cpu_nanoseconds, old.at), (container.cpu_nanoseconds, container.at))
        });
    }
}

fn rate(before: (u64, Timestamp), now: (u64, Timestamp)) -> Option<u64> {
    if before.1 == Timestamp::default() {
        return None;
    }
    let elapsed = u128::try_from(now.1.duration_since(before.1).as_nanos()).ok().filter(|time| *time > 0)?;
    let used = u128::from(now.0.checked_sub(before.0)?);
    u64::try_from(used * 1_000_000_000 / elapsed).ok()
}

/// The directories that count toward a pod's disk usage.
struct DiskTargets {
    logs: PathBuf,
    /// Disk-backed emptyDir volumes: name, path and whether a limit applies.
    volumes: Vec<(String, PathBuf, bool)>,
}

fn disk_targets(node: &NodeContext, pod: &Pod) -> (String, DiskTargets) {
    let mut identity = PodIdentity::of(pod);
    identity.uid = runtime_uid(pod).to_owned();
    let dir = node.config.pod_dir(&identity.uid).join("volumes/kubernetes.io~empty-dir");
    let limited = has_storage_limit(pod);
    let empty = spec::volumes(pod).filter_map(|volume| {
        let source = volume.empty_dir.as_ref().filter(|source| source.medium.as_deref() != Some("Memory"))?;
        let has_limit =
            source.size_limit.as_ref().and_then(|limit| value(&limit.0)).is_some_and(|limit| limit > 0);
        Some((volume.name.clone(), dir.join(&volume.name), limited || has_limit))
    });
    let volumes = empty.collect();
    (identity.uid.clone(), DiskTargets { logs: identity.log_dir(&node.config), volumes })
}

impl DiskTargets {
    /// Measures disk usage. Volumes without a limit reuse their value from `known`, if present.
    fn walk(&self, holdings: &mut Holdings, known: Option<&Holdings>) {
        holdings.disk += machine::disk_usage(&self.logs);
        for (name, path, is_limited) in &self.volumes {
            let used = match known.and_then(|known| known.volumes.get(name)) {
                Some(known) if !is_limited => *known,
                _ => machine::disk_usage(path),
            };
            holdings.disk += used;
            holdings.volumes.insert(name.clone(), used);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlimited_volume_reuses_its_previous_measurement() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let volume = |name: &str, is_limited| (name.to_owned(), dir.path().join(name), is_limited);
        let targets = DiskTargets {
            logs: dir.path().join("logs"),
            volumes: vec![volume("limited", true), volume("free", false)],
        };
        let measure = |known: Option<&Holdings>| {
            let mut pod = Holdings::default();
            targets.walk(&mut pod, known);
            pod
        };
        let empty = measure(None);
        for (_, path, _) in &targets.volumes {
            std::fs::create_dir(path)?;
            std::fs::write(path.join("file"), [1u8; 10_000])?;
        }
        let used = |pod: &Holdings| ["limited", "free"].map(|name| pod.volumes[name].bytes >= 10_000);
        assert_eq!(used(&empty), [false, false]);
        assert_eq!(used(&measure(Some(&empty))), [true, false]);
        assert_eq!(used(&measure(None)), [true, true]);
        Ok(())
    }

    #[test]
    fn cpu_rates_are_computed_from_consecutive_samples() {
        let at = |second| Timestamp::from_second(second).expect("valid timestamp");
        let container = |second, nanoseconds| ContainerUsage {
            id: "c".to_owned(),
            at: at(second),
            cpu_nanoseconds: nanoseconds,
            ..ContainerUsage::default()
        };
        let snapshot = |second, nanoseconds| Snapshot {
            at: at(second),
            machine: MachineUsage { cpu_nanoseconds: nanoseconds, ..MachineUsage::default() },
            pods: [(
                "u".to_owned(),
                PodUsage { containers: vec![container(second, nanoseconds)], ..PodUsage::default() },
            )]
            .into(),
            ..Snapshot::default()
        };
        let of = |snapshot: &Snapshot| snapshot.pods["u"].containers[0].nano_cores;
        let mut first = snapshot(100, 5_000_000_000);
        rates(&Snapshot::default(), &mut first);
        assert_eq!((first.nano_cores, of(&first)), (None, None), "a single sample has no rate");
        let mut second = snapshot(110, 10_000_000_000);
        rates(&first, &mut second);
        assert_eq!((second.nano_cores, of(&second)), (Some(500_000_000), Some(500_000_000)));
        let mut same = snapshot(110, 10_000_000_000);
        rates(&second, &mut same);
        assert_eq!(of(&same), Some(500_000_000), "a cached sample keeps the rate");
        let mut restarted = snapshot(120, 0);
        rates(&same, &mut restarted);
        assert_eq!(of(&restarted), None, "a counter reset has no rate");
    }
}
