//! The `/metrics/cadvisor` endpoint: the usage of containers, with cAdvisor's names and labels.
//!
//! What CRI does not report is read from the cgroups for each scrape, so a node that nobody scrapes does no extra work.

use std::fs;

use component_base::env;
use jiff::Timestamp;

use crate::cgroups::counters::{ContainerCgroup, Counter};
use crate::cgroups::hierarchy::Hierarchy;
use crate::server::exposition::Exposition;
use crate::server::response::HttpError;
use crate::server::state::Server;
use crate::stats::{ContainerUsage, Snapshot};

/// Metrics with their sources under cgroup v1 and v2.
const COUNTERS: [(&str, Counter, Counter); 8] = [
    ("container_cpu_cfs_periods_total", count("cpu.stat", "nr_periods"), count("cpu.stat", "nr_periods")),
    (
        "container_cpu_cfs_throttled_periods_total",
        count("cpu.stat", "nr_throttled"),
        count("cpu.stat", "nr_throttled"),
    ),
    (
        "container_cpu_cfs_throttled_seconds_total",
        Counter { file: "cpu.stat", key: "throttled_time", per_unit: 1e9 },
        Counter { file: "cpu.stat", key: "throttled_usec", per_unit: 1e6 },
    ),
    ("container_memory_cache", count("memory.stat", "total_cache"), count("memory.stat", "file")),
    ("container_memory_max_usage_bytes", count("memory.max_usage_in_bytes", ""), count("memory.peak", "")),
    ("container_memory_swap", count("memory.stat", "total_swap"), count("memory.swap.current", "")),
    (
        "container_oom_events_total",
        count("memory.oom_control", "oom_kill"),
        count("memory.events", "oom_kill"),
    ),
    ("container_threads", count("pids.current", ""), count("pids.current", "")),
];

/// In the order of [`crate::cgroups::counters::DiskCounters`].
const DISK: [&str; 4] = [
    "container_fs_reads_bytes_total",
    "container_fs_writes_bytes_total",
    "container_fs_reads_total",
    "container_fs_writes_total",
];

/// Metrics with their columns in `/proc/net/dev`.
const NETWORK: [(&str, usize); 8] = [
    ("container_network_receive_bytes_total", 0),
    ("container_network_receive_packets_total", 1),
    ("container_network_receive_errors_total", 2),
    ("container_network_receive_packets_dropped_total", 3),
    ("container_network_transmit_bytes_total", 8),
    ("container_network_transmit_packets_total", 9),
    ("container_network_transmit_errors_total", 10),
    ("container_network_transmit_packets_dropped_total", 11),
];

/// A pod with `CAP_NET_ADMIN` can create any number of interfaces.
const INTERFACES_MAX: usize = 16;

const fn count(file: &'static str, key: &'static str) -> Counter {
    Counter { file, key, per_unit: 1.0 }
}

pub(crate) async fn container_metrics(server: &Server) -> Result<String, HttpError> {
    let snapshot = server.stats.latest();
    let hierarchy = Hierarchy::of(&server.node.config);
    let rendered = tokio::task::spawn_blocking(move || render(&snapshot, &hierarchy, env::now()));
    rendered.await.map_err(|error| HttpError::internal(error.to_string()))
}

fn render(snapshot: &Snapshot, hierarchy: &Hierarchy, now: Timestamp) -> String {
    let mut out = Exposition::default();
    for (uid, pod) in &snapshot.pods {
        let mut interfaces = None;
        for container in &pod.containers {
            let cgroup = ContainerCgroup::find(hierarchy, uid, &container.id);
            let id =
                cgroup.as_ref().map_or_else(String::new, |cgroup| format!("/{}", cgroup.path().display()));
            let labels = [
                ("container", container.name.as_str()),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
                ("image", &container.image),
                ("name", &container.id),
                ("id", &id),
            ];
            add_usage(&mut out, &labels, container);
            if let Some(cgroup) = cgroup {
                add_counters(&mut out, &labels, &cgroup, now);
                interfaces = interfaces.or_else(|| cgroup.interfaces());
            }
        }
        // The host's end of each pod's link would count that pod's traffic again.
        let own = interfaces.iter().flatten().filter(|(name, _)| *name != "lo" && !name.starts_with("veth"));
        for (interface, columns) in own.take(INTERFACES_MAX) {
            let labels =
                [("namespace", pod.namespace.as_str()), ("pod", &pod.name), ("interface", interface)];
            for (name, column) in NETWORK {
                if let Some(value) = columns.get(column) {
                    out.add(name, &labels, value, now);
                }
            }
        }
    }
    out.to_string()
}

fn add_usage(out: &mut Exposition, labels: &[(&str, &str)], usage: &ContainerUsage) {
    out.add("container_cpu_usage_seconds_total", labels, usage.cpu_nanoseconds as f64 / 1e9, usage.at);
    out.add("container_memory_usage_bytes", labels, usage.memory_bytes, usage.at);
    out.add("container_memory_working_set_bytes", labels, usage.working_set_bytes, usage.at);
    out.add("container_memory_rss", labels, usage.rss_bytes, usage.at);
    out.add("container_fs_usage_bytes", labels, usage.layer_bytes, usage.at);
    out.add("container_start_time_seconds", labels, usage.created.as_second(), usage.at);
}

fn add_counters(out: &mut Exposition, labels: &[(&str, &str)], cgroup: &ContainerCgroup, now: Timestamp) {
    for (name, v1, v2) in &COUNTERS {
        if let Some(value) = cgroup.value(v1, v2) {
            out.add(name, labels, value, now);
        }
    }
    let disks = cgroup.disks();
    // Under cgroup v1, recent kernels count only the disks that someone throttles.
    if disks.is_empty() {
        for (name, value) in DISK.into_iter().zip(cgroup.process_io()) {
            out.add(name, labels, value, now);
        }
    }
    for (number, values) in disks {
        let device = device_name(&number).unwrap_or(number);
        let labels = [labels, &[("device", &device)]].concat();
        for (name, value) in DISK.into_iter().zip(values) {
            out.add(name, &labels, value, now);
        }
    }
}

/// Returns the path of the block device `MAJOR:MINOR`.
fn device_name(number: &str) -> Option<String> {
    let link = fs::read_link(format!("/sys/dev/block/{number}")).ok()?;
    Some(format!("/dev/{}", link.file_name()?.display()))
}
