//! What the node, its pods and their volumes use, measured every few seconds. `/stats/summary`,
//! `/metrics/resource` and eviction under pressure all look at the newest measurement.

mod machine;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Pod;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pods::execute::Node;
use crate::pods::identity::{CONTAINER_NAME, POD_NAME, POD_NAMESPACE, POD_UID, PodIdentity, runtime_uid};
use crate::pods::resources::{value, wants_storage_limit};

pub(crate) use machine::{FileSystem, MachineUsage, boot_time};

/// How often is measured; rates are averages over this time.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);
/// How often is counted what volumes without a limit take, as upstream: each count is a walk.
const UNLIMITED_INTERVAL: Duration = Duration::from_secs(60);
/// The second measurement comes soon: without it there are no rates.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);

/// One measurement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) at: Timestamp,
    pub(crate) machine: MachineUsage,
    /// Processors in use, in billionths, since the measurement before.
    pub(crate) nano_cores: Option<u64>,
    /// Where pods write to.
    pub(crate) node_fs: FileSystem,
    /// Where images and containers' own layers are.
    pub(crate) image_fs: FileSystem,
    /// What images alone take of it.
    pub(crate) images_bytes: u64,
    /// By the UID that the runtime knows the pod by.
    pub(crate) pods: BTreeMap<String, PodUsage>,
}

/// What one pod uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodUsage {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) containers: Vec<ContainerUsage>,
    /// Bytes on disk, by volume. Those of volumes without a limit may be a minute old.
    pub(crate) volumes: BTreeMap<String, u64>,
}

impl PodUsage {
    pub(crate) fn working_set_bytes(&self) -> u64 {
        self.containers.iter().map(|container| container.working_set_bytes).sum()
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        let containers: u64 = self.containers.iter().map(ContainerUsage::disk_bytes).sum();
        containers + self.volumes.values().sum::<u64>()
    }
}

/// What one container uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerUsage {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) created: Timestamp,
    /// When the runtime read the numbers.
    pub(crate) at: Timestamp,
    pub(crate) cpu_nanoseconds: u64,
    /// Since the measurement before.
    pub(crate) nano_cores: Option<u64>,
    pub(crate) memory_bytes: u64,
    pub(crate) working_set_bytes: u64,
    pub(crate) rss_bytes: u64,
    pub(crate) page_faults: u64,
    pub(crate) major_page_faults: u64,
    /// What it wrote outside volumes.
    pub(crate) layer_bytes: u64,
    pub(crate) layer_inodes: u64,
    pub(crate) log_bytes: u64,
}

impl ContainerUsage {
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.layer_bytes + self.log_bytes
    }
}

/// The newest measurement, for everybody who asks.
pub(crate) struct Stats {
    latest: watch::Sender<Arc<Snapshot>>,
}

impl Stats {
    pub(crate) fn new() -> Stats {
        Stats { latest: watch::Sender::new(Arc::default()) }
    }

    pub(crate) fn latest(&self) -> Arc<Snapshot> {
        self.latest.borrow().clone()
    }

    /// Tells of each measurement from the next one on.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.latest.subscribe()
    }
}

/// Measures for ever.
pub(crate) async fn keep(node: Arc<Node>, pods: Informer<Pod>) {
    let mut pause = FIRST_INTERVAL;
    let mut all_walked = Instant::now();
    loop {
        let walks_all = all_walked.elapsed() >= UNLIMITED_INTERVAL;
        match measure(&node, &pods, walks_all).await {
            Ok(snapshot) => {
                node.stats.latest.send_replace(Arc::new(snapshot));
                if walks_all {
                    all_walked = Instant::now();
                }
            }
            Err(error) => tracing::debug!(%error, "what containers use is not known"),
        }
        tokio::time::sleep(pause).await;
        pause = INTERVAL;
    }
}

async fn measure(
    node: &Node,
    pods: &Informer<Pod>,
    walks_all: bool,
) -> Result<Snapshot, crate::cri::CriError> {
    let stats = node.cri.stats().await?;
    let created: HashMap<String, i64> =
        node.cri.containers(&[]).await?.into_iter().map(|c| (c.id, c.created_at)).collect();
    let images_bytes = node.cri.image_bytes().await.unwrap_or_default();
    let mut snapshot = Snapshot { at: Timestamp::now(), images_bytes, ..Snapshot::default() };
    for stats in stats {
        if let Some((uid, pod, container)) = usage(stats, &created) {
            snapshot.pods.entry(uid).or_insert(pod).containers.push(container);
        }
    }
    let wanted: Vec<(String, Wanted)> = pods.list().iter().map(|pod| wanted(node, pod)).collect();
    let root = node.config.root_dir.clone();
    let images = node.config.containerd_root();
    let before = node.stats.latest();
    let known = before.clone();
    // Walks of folders take as long as the disk does.
    let walked = tokio::task::spawn_blocking(move || {
        for (uid, wanted) in wanted {
            if let Some(pod) = snapshot.pods.get_mut(&uid) {
                wanted.walk(pod, known.pods.get(&uid).filter(|_| !walks_all));
            }
        }
        snapshot.machine = MachineUsage::read();
        snapshot.node_fs = FileSystem::of(&root);
        snapshot.image_fs = FileSystem::of(if images.exists() { &images } else { &root });
        snapshot
    });
    let mut snapshot = walked
        .await
        .map_err(|error| crate::cri::CriError { code: tonic::Code::Internal, message: error.to_string() })?;
    rates(&before, &mut snapshot);
    Ok(snapshot)
}

/// The memory that each container of a pod uses now, by id.
pub(crate) async fn memory_bytes(
    node: &Node,
    uid: &str,
) -> Result<BTreeMap<String, u64>, crate::cri::CriError> {
    let all = node.cri.stats().await?.into_iter().filter_map(|stats| usage(stats, &HashMap::new()));
    let own = all.filter(|(of, ..)| of == uid);
    Ok(own.map(|(_, _, container)| (container.id, container.memory_bytes)).collect())
}

fn usage(
    stats: cri::ContainerStats,
    created: &HashMap<String, i64>,
) -> Option<(String, PodUsage, ContainerUsage)> {
    let attributes = stats.attributes?;
    let label = |name: &str| attributes.labels.get(name).cloned();
    let number = |value: Option<cri::UInt64Value>| value.map(|value| value.value).unwrap_or_default();
    let (cpu, memory) = (stats.cpu?, stats.memory?);
    let layer = stats.writable_layer.unwrap_or_default();
    let pod = PodUsage { namespace: label(POD_NAMESPACE)?, name: label(POD_NAME)?, ..PodUsage::default() };
    let container = ContainerUsage {
        name: label(CONTAINER_NAME)?,
        created: time(created.get(&attributes.id).copied().unwrap_or_default()),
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

/// Fills in rates from what was counted before. Pure.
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
            // The runtime answers from a copy of its own at times: then nothing has happened since.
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

/// What to walk of a pod.
struct Wanted {
    logs: PathBuf,
    /// Those on disk, with whether they have a limit.
    volumes: Vec<(String, PathBuf, bool)>,
}

fn wanted(node: &Node, pod: &Pod) -> (String, Wanted) {
    let mut identity = PodIdentity::of(pod);
    identity.uid = runtime_uid(pod).to_owned();
    let folder = node.config.pod_folder(&identity.uid).join("volumes/kubernetes.io~empty-dir");
    let limited = wants_storage_limit(pod);
    let empty = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        let source = volume.empty_dir.as_ref().filter(|source| source.medium.as_deref() != Some("Memory"))?;
        let has_limit =
            source.size_limit.as_ref().and_then(|limit| value(&limit.0)).is_some_and(|limit| limit > 0);
        Some((volume.name.clone(), folder.join(&volume.name), limited || has_limit))
    });
    let volumes = empty.collect();
    (identity.uid.clone(), Wanted { logs: identity.log_folder(&node.config), volumes })
}

impl Wanted {
    /// Counts what is on disk; of volumes without a limit `known` is believed.
    fn walk(&self, pod: &mut PodUsage, known: Option<&PodUsage>) {
        for container in &mut pod.containers {
            container.log_bytes = machine::disk_usage(&self.logs.join(&container.name));
        }
        let used = |(name, path, is_limited): &(String, PathBuf, bool)| {
            let known = known.and_then(|known| known.volumes.get(name)).filter(|_| !is_limited);
            (name.clone(), known.copied().unwrap_or_else(|| machine::disk_usage(path)))
        };
        pod.volumes = self.volumes.iter().map(used).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_without_a_limit_is_not_counted_every_time() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let volume = |name: &str, is_limited| (name.to_owned(), folder.path().join(name), is_limited);
        let wanted = Wanted {
            logs: folder.path().join("logs"),
            volumes: vec![volume("limited", true), volume("free", false)],
        };
        let measure = |known: Option<&PodUsage>| {
            let mut pod = PodUsage::default();
            wanted.walk(&mut pod, known);
            pod
        };
        let empty = measure(None);
        for (_, path, _) in &wanted.volumes {
            std::fs::create_dir(path)?;
            std::fs::write(path.join("file"), [1u8; 10_000])?;
        }
        let used = |pod: &PodUsage| ["limited", "free"].map(|name| pod.volumes[name] >= 10_000);
        assert_eq!(used(&empty), [false, false]);
        assert_eq!(used(&measure(Some(&empty))), [true, false]);
        assert_eq!(used(&measure(None)), [true, true]);
        Ok(())
    }

    #[test]
    fn rates_are_what_was_used_since_the_time_before() {
        let at = |second| Timestamp::from_second(second).expect("a time");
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
        assert_eq!((first.nano_cores, of(&first)), (None, None), "one measurement has no rate");
        let mut second = snapshot(110, 10_000_000_000);
        rates(&first, &mut second);
        assert_eq!((second.nano_cores, of(&second)), (Some(500_000_000), Some(500_000_000)));
        let mut same = snapshot(110, 10_000_000_000);
        rates(&second, &mut same);
        assert_eq!(of(&same), Some(500_000_000), "the runtime had nothing newer");
        let mut restarted = snapshot(120, 0);
        rates(&same, &mut restarted);
        assert_eq!(of(&restarted), None, "a counter that starts anew has no rate");
    }
}
