//! The latency of volume operations. The upstream counterpart is `pkg/volume/util/metrics.go`.

use client::k8s_openapi::api::core::v1::Volume;
use client::metrics::{Histogram, Metric};
use tokio::time::Instant;

static DURATION: Metric<Histogram, 3> = Metric::new(
    "storage_operation_duration_seconds",
    "Time to set up a volume.",
    ["operation_name", "status", "volume_plugin"],
    || Histogram::new([0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0]),
);

/// Records the duration and the result of an attempt to set up `volume`.
pub(super) async fn timed<T, E>(volume: &Volume, set_up: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let started = Instant::now();
    let result = set_up.await;
    let status = if result.is_ok() { "success" } else { "fail-unknown" };
    DURATION.with(["volume_mount", status, plugin(volume)]).observe(started.elapsed().as_secs_f64());
    result
}

pub(super) fn plugin(volume: &Volume) -> &'static str {
    match volume {
        Volume { config_map: Some(_), .. } => "kubernetes.io/configmap",
        Volume { csi: Some(_), .. } => "kubernetes.io/csi",
        Volume { downward_api: Some(_), .. } => "kubernetes.io/downward-api",
        Volume { empty_dir: Some(_), .. } => "kubernetes.io/empty-dir",
        Volume { host_path: Some(_), .. } => "kubernetes.io/host-path",
        Volume { nfs: Some(_), .. } => "kubernetes.io/nfs",
        Volume { projected: Some(_), .. } => "kubernetes.io/projected",
        Volume { secret: Some(_), .. } => "kubernetes.io/secret",
        Volume { persistent_volume_claim: Some(_), .. } | Volume { ephemeral: Some(_), .. } => "claim",
        _ => "other",
    }
}
