//! The kubelet's metrics. The upstream counterpart is `pkg/kubelet/metrics`.

use client::metrics::{Counter, Gauge, Histogram, Metric, default_histogram, exponential_buckets};

const OPERATION: [&str; 1] = ["operation_type"];

pub(crate) static NODE_NAME: Metric<Gauge, 1> =
    Metric::new("kubelet_node_name", "The node's name. The value is always 1.", ["node"], Gauge::default);
pub(crate) static DESIRED_PODS: Metric<Gauge, 1> =
    Metric::new("kubelet_desired_pods", "Pods bound to the node.", ["static"], Gauge::default);
pub(crate) static RUNNING_PODS: Metric<Gauge, 0> =
    Metric::new("kubelet_running_pods", "Pods with a ready sandbox.", [], Gauge::default);
pub(crate) static RUNNING_CONTAINERS: Metric<Gauge, 1> =
    Metric::new("kubelet_running_containers", "Containers.", ["container_state"], Gauge::default);
/// Declared as a gauge, because a counter would get the suffix `_total`, which upstream's alerts do not expect.
pub(crate) static EVICTIONS: Metric<Gauge, 1> = Metric::new(
    "kubelet_evictions",
    "Pods evicted under node pressure.",
    ["eviction_signal"],
    Gauge::default,
);
/// Declared as a gauge for the same reason.
pub(crate) static PREEMPTIONS: Metric<Gauge, 1> = Metric::new(
    "kubelet_preemptions",
    "Pods terminated to admit a critical pod.",
    ["preemption_signal"],
    Gauge::default,
);

pub(crate) static TERMINATED_CONTAINERS: Metric<Counter, 3> = Metric::new(
    "kubelet_terminated_containers",
    "Containers that have exited.",
    ["container_type", "exit_code", "reason"],
    Counter::default,
);

pub(crate) static POD_START_DURATION: Metric<Histogram, 0> = Metric::new(
    "kubelet_pod_start_duration_seconds",
    "Time from first seeing a pod until it runs.",
    [],
    || {
        let minutes = [1, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 45, 60].map(|minutes| minutes * 60);
        let seconds = [1, 2, 3, 4, 5, 6, 8, 10, 20, 30, 45].into_iter().chain(minutes);
        Histogram::new([0.5].into_iter().chain(seconds.map(f64::from)))
    },
);
pub(crate) static POD_WORKER_DURATION: Metric<Histogram, 1> =
    Metric::new("kubelet_pod_worker_duration_seconds", "Time to sync a pod.", OPERATION, default_histogram);
pub(crate) static CGROUP_DURATION: Metric<Histogram, 1> = Metric::new(
    "kubelet_cgroup_manager_duration_seconds",
    "Time to change a cgroup.",
    OPERATION,
    default_histogram,
);

pub(crate) static RELIST_DURATION: Metric<Histogram, 0> =
    Metric::new("kubelet_pleg_relist_duration_seconds", "Time to list the runtime.", [], default_histogram);
pub(crate) static RELIST_INTERVAL: Metric<Histogram, 0> =
    Metric::new("kubelet_pleg_relist_interval_seconds", "Time between relists.", [], default_histogram);
pub(crate) static RELIST_LAST_SEEN: Metric<Gauge, 0> =
    Metric::new("kubelet_pleg_last_seen_seconds", "Time of the last successful relist.", [], Gauge::default);

pub(crate) static RUNTIME_OPERATIONS: Metric<Counter, 1> =
    Metric::new("kubelet_runtime_operations", "CRI calls.", OPERATION, Counter::default);
pub(crate) static RUNTIME_ERRORS: Metric<Counter, 1> =
    Metric::new("kubelet_runtime_operations_errors", "Failed CRI calls.", OPERATION, Counter::default);
pub(crate) static RUNTIME_DURATION: Metric<Histogram, 1> =
    Metric::new("kubelet_runtime_operations_duration_seconds", "Latency of CRI calls.", OPERATION, || {
        Histogram::new(exponential_buckets(0.005, 2.5, 14))
    });

pub(crate) static DEVICE_PLUGIN_REGISTRATIONS: Metric<Counter, 1> = Metric::new(
    "kubelet_device_plugin_registration",
    "Registrations of device plugins.",
    ["resource_name"],
    Counter::default,
);
pub(crate) static DEVICE_ALLOCATION_DURATION: Metric<Histogram, 1> = Metric::new(
    "kubelet_device_plugin_alloc_duration_seconds",
    "Time for a plugin to allocate a container's devices.",
    ["resource_name"],
    default_histogram,
);
