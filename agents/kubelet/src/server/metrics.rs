//! The worker's metrics about itself and its probes. Those at `/metrics` include the proxy's.

use jiff::Timestamp;

use crate::metrics::{DESIRED_PODS, NODE_NAME};
use crate::pod::identity::mirrored;
use crate::prober::attempts;
use crate::server::exposition::Exposition;
use crate::server::state::Server;

/// Renders the current metrics in the Prometheus text format.
pub(crate) fn render(server: &Server) -> String {
    NODE_NAME.with([&server.node.config.node_name]).set(1.0);
    let pods = server.pods.list();
    let statics = pods.iter().filter(|pod| mirrored(pod).is_some()).count();
    DESIRED_PODS.with(["true"]).set(statics as f64);
    DESIRED_PODS.with([""]).set((pods.len() - statics) as f64);
    client::metrics::encode()
}

/// Renders `/metrics/probes`.
pub(crate) fn probes(server: &Server) -> String {
    let mut out = Exposition::default();
    let now = Timestamp::now();
    for (uid, pod) in &server.stats.latest().pods {
        for container in &pod.containers {
            for (kind, result, count) in attempts::of(&container.id) {
                let labels = [
                    ("container", container.name.as_str()),
                    ("namespace", &pod.namespace),
                    ("pod", &pod.name),
                    ("pod_uid", uid),
                    ("probe_type", kind),
                    ("result", result),
                ];
                out.add("prober_probe_total", &labels, count, now);
            }
        }
    }
    out.to_string()
}

/// Renders `/metrics/slis`: whether each background job is healthy.
pub(crate) fn slis(server: &Server) -> String {
    let mut out = Exposition::default();
    let now = Timestamp::now();
    for report in server.health.reports() {
        let labels = [("name", &*report.name), ("type", "healthz")];
        out.add("kubernetes_healthcheck", &labels, u8::from(report.problem.is_none()), now);
    }
    out.to_string()
}
