//! The `/metrics/resource` endpoint, which metrics-server scrapes. The upstream counterpart is in
//! `pkg/kubelet/metrics/collectors`.

use jiff::Timestamp;

use crate::server::exposition::Exposition;
use crate::server::state::Server;
use crate::stats::Snapshot;

/// Renders the latest stats snapshot in the Prometheus text format.
pub(crate) fn resource_metrics(server: &Server) -> String {
    render(&server.stats.latest())
}

fn render(snapshot: &Snapshot) -> String {
    let seconds = |nanoseconds: u64| nanoseconds as f64 / 1e9;
    let mut out = Exposition::default();
    for pod in snapshot.pods.values() {
        let of_pod = [("namespace", pod.namespace.as_str()), ("pod", &pod.name)];
        for usage in &pod.containers {
            let labels = [("container", usage.name.as_str()), of_pod[0], of_pod[1]];
            out.add("container_cpu_usage_seconds_total", &labels, seconds(usage.cpu_nanoseconds), usage.at);
            out.add("container_memory_working_set_bytes", &labels, usage.working_set_bytes, usage.at);
            out.add("container_start_time_seconds", &labels, usage.created.as_second(), usage.at);
        }
        let Some(at) = pod.containers.iter().map(|container| container.at).max() else { continue };
        let all: u64 = pod.containers.iter().map(|container| container.cpu_nanoseconds).sum();
        out.add("pod_cpu_usage_seconds_total", &of_pod, seconds(all), at);
        out.add("pod_memory_working_set_bytes", &of_pod, pod.working_set_bytes(), at);
    }
    out.add("node_cpu_usage_seconds_total", &[], seconds(snapshot.machine.cpu_nanoseconds), snapshot.at);
    out.add("node_memory_working_set_bytes", &[], snapshot.machine.working_set_bytes, snapshot.at);
    let scraped = i32::from(snapshot.at == Timestamp::default());
    format!(
        "{out}# HELP resource_scrape_error [STABLE] 1 if there was an error while getting container metrics, 0 otherwise\n\
         # TYPE resource_scrape_error gauge\nresource_scrape_error {scraped}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::summary::tests::snapshot;

    #[test]
    fn resource_metrics_have_sample_timestamps() {
        let text = render(&snapshot());
        for line in [
            "container_cpu_usage_seconds_total{container=\"a\",namespace=\"ns\",pod=\"p\"} 1.5 1000000",
            "pod_memory_working_set_bytes{namespace=\"ns\",pod=\"p\"} 8192 1000000",
            "node_cpu_usage_seconds_total 0 1000000",
            "resource_scrape_error 0",
        ] {
            assert!(text.lines().any(|have| have == line), "{line} in {text}");
        }
    }
}
