//! The `/metrics/resource` endpoint, which metrics-server scrapes, and `/metrics/cadvisor`, which dashboards use.
//! The upstream counterparts are in `pkg/kubelet/metrics/collectors` and cAdvisor.
//!
//! Each sample carries the time at which it was measured, from which scrapers compute CPU usage rates.
//! `prometheus-client` cannot encode sample timestamps, so this module writes the text format directly.

use std::fmt::Write;

use jiff::Timestamp;

use crate::server::state::Server;
use crate::stats::Snapshot;

/// Renders the latest stats snapshot in the Prometheus text format.
pub(crate) fn resource_metrics(server: &Server) -> String {
    render(&server.stats.latest())
}

/// Renders the CPU and memory usage of containers with cAdvisor's names and labels.
pub(crate) fn container_metrics(server: &Server) -> String {
    let mut families = [
        Family::new("container_cpu_usage_seconds_total", "counter", "CPU time in seconds."),
        Family::new("container_memory_usage_bytes", "gauge", "Memory usage, including the page cache."),
        Family::new("container_memory_working_set_bytes", "gauge", "Memory usage without inactive files."),
        Family::new("container_memory_rss", "gauge", "Anonymous memory in bytes."),
        Family::new("container_start_time_seconds", "gauge", "Start time since the Unix epoch."),
    ];
    let [cpu, usage, working_set, rss, start] = &mut families;
    for pod in server.stats.latest().pods.values() {
        for container in &pod.containers {
            let labels = format!(
                "{{container=\"{}\",namespace=\"{}\",pod=\"{}\",image=\"{}\",name=\"{}\"}}",
                container.name, pod.namespace, pod.name, container.image, container.id
            );
            cpu.add(&labels, container.cpu_nanoseconds as f64 / 1e9, &container.at);
            usage.add(&labels, container.memory_bytes, &container.at);
            working_set.add(&labels, container.working_set_bytes, &container.at);
            rss.add(&labels, container.rss_bytes, &container.at);
            start.add(&labels, container.created.as_second(), &container.at);
        }
    }
    families.into_iter().map(|family| family.text).collect()
}

struct Family {
    text: String,
    name: &'static str,
}

impl Family {
    fn new(name: &'static str, kind: &str, help: &str) -> Family {
        Family { text: format!("# HELP {name} {help}\n# TYPE {name} {kind}\n"), name }
    }

    fn add(&mut self, labels: &str, value: impl std::fmt::Display, at: &Timestamp) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "{}{labels} {value} {}", self.name, at.as_millisecond());
    }
}

fn render(snapshot: &Snapshot) -> String {
    let seconds = |nanoseconds: u64| nanoseconds as f64 / 1e9;
    let mut families = [
        Family::new(
            "container_cpu_usage_seconds_total",
            "counter",
            "Cumulative cpu time consumed by the container in core-seconds",
        ),
        Family::new(
            "container_memory_working_set_bytes",
            "gauge",
            "Current working set of the container in bytes",
        ),
        Family::new(
            "container_start_time_seconds",
            "gauge",
            "Start time of the container since unix epoch in seconds",
        ),
        Family::new(
            "node_cpu_usage_seconds_total",
            "counter",
            "Cumulative cpu time consumed by the node in core-seconds",
        ),
        Family::new("node_memory_working_set_bytes", "gauge", "Current working set of the node in bytes"),
        Family::new(
            "pod_cpu_usage_seconds_total",
            "counter",
            "Cumulative cpu time consumed by the pod in core-seconds",
        ),
        Family::new("pod_memory_working_set_bytes", "gauge", "Current working set of the pod in bytes"),
    ];
    let [cpu, memory, start, node_cpu, node_memory, pod_cpu, pod_memory] = &mut families;
    for pod in snapshot.pods.values() {
        let pod_labels = format!("namespace=\"{}\",pod=\"{}\"", pod.namespace, pod.name);
        for container in &pod.containers {
            let labels = format!("{{container=\"{}\",{pod_labels}}}", container.name);
            cpu.add(&labels, seconds(container.cpu_nanoseconds), &container.at);
            memory.add(&labels, container.working_set_bytes, &container.at);
            start.add(&labels, container.created.as_second(), &container.at);
        }
        let Some(at) = pod.containers.iter().map(|container| container.at).max() else { continue };
        let all: u64 = pod.containers.iter().map(|container| container.cpu_nanoseconds).sum();
        pod_cpu.add(&format!("{{{pod_labels}}}"), seconds(all), &at);
        pod_memory.add(&format!("{{{pod_labels}}}"), pod.working_set_bytes(), &at);
    }
    node_cpu.add("", seconds(snapshot.machine.cpu_nanoseconds), &snapshot.at);
    node_memory.add("", snapshot.machine.working_set_bytes, &snapshot.at);
    let scraped = i32::from(snapshot.at == Timestamp::default());
    let text: String = families.into_iter().map(|family| family.text).collect();
    format!(
        "{text}# HELP resource_scrape_error [STABLE] 1 if there was an error while getting container metrics, 0 otherwise\n\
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
