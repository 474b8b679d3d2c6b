//! The command line with which `xebec up` runs and tears down a worker.

use cluster::bootstrap::local_cluster::{Cluster, ClusterDir, Master, Worker};
use cluster::flags::components::worker_args;

use crate::host_network;

/// The eviction thresholds of `xebec up` workers. There is no disk threshold, because they share the disk
/// with everything else on the host.
const UP_EVICTION: &str = "memory.available<100Mi";

/// Returns the command line of an `xebec up` worker.
pub(crate) fn process_args(cluster_dir: &ClusterDir, cluster: &Cluster, worker: &Worker) -> Vec<String> {
    let servers: Vec<String> = cluster.masters.iter().map(Master::url).collect();
    let mut args = vec!["worker".to_owned()];
    for (flag, value) in [
        ("--server", servers.join(",")),
        ("--token-file", cluster_dir.join_token().display().to_string()),
        ("--name", worker.name.clone()),
        ("--dir", cluster_dir.worker(&worker.name).display().to_string()),
        ("--netns", cluster.netns(worker)),
        ("--node-ip", worker.address.to_string()),
        ("--plain-http-registry", host_network::registry_address(cluster)),
        ("--cluster-id", cluster.id.clone()),
        ("--static-pods", cluster_dir.worker(&worker.name).join("static-pods").display().to_string()),
        // The workers share a host, so even a third-party plugin must not use the conventional directories.
        ("--cni-conf-dir", cluster_dir.worker(&worker.name).join("cni/net.d").display().to_string()),
        ("--cni-bin-dir", network::cni::plugin_dir().display().to_string()),
        ("--eviction-hard", UP_EVICTION.to_owned()),
        ("--image-gc-high-threshold", "100".to_owned()),
    ] {
        args.extend([flag.to_owned(), value]);
    }
    args.extend(worker_args(&cluster.components()));
    args
}
