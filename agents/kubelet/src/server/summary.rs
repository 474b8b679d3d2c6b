//! The Summary API, `/stats/summary`, served from the latest stats snapshot. The upstream counterpart is
//! `pkg/kubelet/server/stats`.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::server::state::Server;
use crate::stats::machine::{FileSystem, boot_time};
use crate::stats::volumes::Sample;
use crate::stats::{ContainerUsage, PodUsage, Snapshot};
use crate::volumes::usage::Usage;

/// Builds the response in upstream's `stats/v1alpha1` format.
pub(crate) fn summary(server: &Server) -> Value {
    let snapshot = server.stats.latest();
    let samples = server.stats.volumes.samples();
    let pods: Vec<Value> =
        snapshot.pods.iter().map(|(uid, pod)| pod_summary(uid, pod, &snapshot, &samples)).collect();
    json!({ "node": node_summary(&server.node.config.node_name, &snapshot), "pods": pods })
}

fn node_summary(name: &str, snapshot: &Snapshot) -> Value {
    let at = &snapshot.at;
    let machine = &snapshot.machine;
    let interfaces: Vec<Value> = machine
        .interfaces
        .iter()
        .map(|(name, received, sent)| json!({ "name": name, "rxBytes": received, "txBytes": sent }))
        .collect();
    let first = interfaces.first().cloned().unwrap_or_else(|| json!({}));
    let mut network = json!({ "time": at, "interfaces": interfaces });
    for key in ["name", "rxBytes", "txBytes"] {
        network[key] = first[key].clone();
    }
    let mut images = file_system(&snapshot.image_fs, at);
    images["usedBytes"] = json!(snapshot.images_bytes);
    json!({
        "nodeName": name,
        "startTime": boot_time(),
        "cpu": cpu(at, snapshot.nano_cores, machine.cpu_nanoseconds),
        "memory": {
            "time": at,
            "availableBytes": machine.memory_available_bytes(),
            "usageBytes": machine.memory_bytes,
            "workingSetBytes": machine.working_set_bytes,
            "rssBytes": machine.rss_bytes,
        },
        "network": network,
        "fs": file_system(&snapshot.node_fs, at),
        "runtime": { "imageFs": images, "containerFs": file_system(&snapshot.image_fs, at) },
        "rlimit": { "time": at, "maxpid": machine.processes_max, "curproc": machine.processes },
    })
}

fn cpu(at: &Timestamp, nano_cores: Option<u64>, nanoseconds: u64) -> Value {
    let mut cpu = json!({ "time": at, "usageCoreNanoSeconds": nanoseconds });
    if let Some(rate) = nano_cores {
        cpu["usageNanoCores"] = json!(rate);
    }
    cpu
}

fn memory(at: &Timestamp, containers: &[ContainerUsage]) -> Value {
    let sum = |of: fn(&ContainerUsage) -> u64| containers.iter().map(of).sum::<u64>();
    json!({
        "time": at,
        "usageBytes": sum(|container| container.memory_bytes),
        "workingSetBytes": sum(|container| container.working_set_bytes),
        "rssBytes": sum(|container| container.rss_bytes),
        "pageFaults": sum(|container| container.page_faults),
        "majorPageFaults": sum(|container| container.major_page_faults),
    })
}

fn file_system(fs: &FileSystem, at: &Timestamp) -> Value {
    let mut whole = share(fs, fs.used_bytes(), at);
    whole["inodesUsed"] = json!(fs.inodes.saturating_sub(fs.inodes_free));
    whole
}

/// Builds the stats of one consumer of a filesystem: its own usage with the filesystem's capacity.
fn share(fs: &FileSystem, used_bytes: u64, at: &Timestamp) -> Value {
    json!({
        "time": at,
        "availableBytes": fs.available_bytes,
        "capacityBytes": fs.capacity_bytes,
        "usedBytes": used_bytes,
        "inodesFree": fs.inodes_free,
        "inodes": fs.inodes,
    })
}

fn pod_summary(uid: &str, pod: &PodUsage, snapshot: &Snapshot, samples: &[Sample]) -> Value {
    let sum = |of: fn(&ContainerUsage) -> u64| pod.containers.iter().map(of).sum::<u64>();
    let rates: Option<Vec<u64>> = pod.containers.iter().map(|container| container.nano_cores).collect();
    let at = pod.containers.iter().map(|container| container.at).max().unwrap_or(snapshot.at);
    let started = pod.containers.iter().map(|container| container.created).min();
    let containers: Vec<Value> =
        pod.containers.iter().map(|container| container_summary(container, snapshot)).collect();
    let volumes: Vec<Value> = pod
        .volumes
        .iter()
        .map(|(name, used)| {
            let mut volume = share(&snapshot.node_fs, used.bytes, &snapshot.at);
            volume["inodesUsed"] = json!(used.inodes);
            volume["name"] = json!(name);
            volume
        })
        .chain(samples.iter().filter(|sample| sample.pod.uid == uid).map(volume_summary))
        .collect();
    json!({
        "podRef": { "namespace": pod.namespace, "name": pod.name, "uid": uid },
        "startTime": started,
        "containers": containers,
        "cpu": cpu(&at, rates.map(|rates| rates.iter().sum()), sum(|container| container.cpu_nanoseconds)),
        "memory": memory(&at, &pod.containers),
        "volume": volumes,
        "ephemeral-storage": share(&snapshot.node_fs, pod.disk_bytes(), &snapshot.at),
    })
}

fn volume_summary(sample: &Sample) -> Value {
    let Usage { bytes, inodes } = sample.usage;
    let mut volume = json!({
        "name": sample.volume,
        "time": sample.at,
        "availableBytes": bytes.available,
        "capacityBytes": bytes.total,
        "usedBytes": bytes.used,
        "inodesFree": inodes.available,
        "inodes": inodes.total,
        "inodesUsed": inodes.used,
    });
    if let Some(claim) = &sample.claim {
        volume["pvcRef"] = json!({ "namespace": sample.pod.namespace, "name": claim });
    }
    volume
}

fn container_summary(container: &ContainerUsage, snapshot: &Snapshot) -> Value {
    let mut rootfs = share(&snapshot.image_fs, container.layer_bytes, &container.at);
    rootfs["inodesUsed"] = json!(container.layer_inodes);
    json!({
        "name": container.name,
        "startTime": container.created,
        "cpu": cpu(&container.at, container.nano_cores, container.cpu_nanoseconds),
        "memory": memory(&container.at, std::slice::from_ref(container)),
        "rootfs": rootfs,
        "logs": share(&snapshot.node_fs, container.log_bytes, &container.at),
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn snapshot() -> Snapshot {
        let at = Timestamp::from_second(1000).expect("valid timestamp");
        let container = |name: &str, rate| ContainerUsage {
            name: name.to_owned(),
            at,
            created: at,
            cpu_nanoseconds: 1_500_000_000,
            nano_cores: rate,
            working_set_bytes: 4096,
            ..ContainerUsage::default()
        };
        let pod = PodUsage {
            namespace: "ns".to_owned(),
            name: "p".to_owned(),
            containers: vec![container("a", Some(5)), container("b", Some(6))],
            ..PodUsage::default()
        };
        Snapshot { at, pods: [("u".to_owned(), pod)].into(), ..Snapshot::default() }
    }

    #[test]
    fn pod_usage_is_the_sum_of_its_containers() {
        let snapshot = snapshot();
        let pod = pod_summary("u", &snapshot.pods["u"], &snapshot, &[]);
        assert_eq!(pod["cpu"]["usageNanoCores"], 11);
        assert_eq!(pod["memory"]["workingSetBytes"], 8192);
        assert_eq!(pod["containers"][1]["cpu"]["usageCoreNanoSeconds"], 1_500_000_000);
        let node = node_summary("n", &snapshot);
        assert!(node["cpu"].get("usageNanoCores").is_none(), "no rate before the second sample: {node}");
    }
}
