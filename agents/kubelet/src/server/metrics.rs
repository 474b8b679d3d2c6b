//! The `/metrics` endpoint: Prometheus metrics about the kubelet itself, named as in `pkg/kubelet/metrics`.

use std::fmt;

use k8s_cri::v1::ContainerState;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::server::response::HttpError;
use crate::server::state::Server;

/// The values of one scrape. They are read beforehand because a [`Collector`] cannot await.
#[derive(Debug)]
struct KubeletMetrics {
    node_name: String,
    running_containers: usize,
    desired_pods: usize,
}

impl Collector for KubeletMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name: &str, help: &str, labels: &[(&str, &str)], value: usize| {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            metric.encode_family(&labels)?.encode_gauge(&value)
        };
        gauge(
            "kubelet_node_name",
            "The node's name. The value is always 1.",
            &[("node", &self.node_name)],
            1,
        )?;
        let running = [("container_state", "running")];
        gauge("kubelet_running_containers", "Number of containers.", &running, self.running_containers)?;
        gauge("kubelet_desired_pods", "Number of pods bound to the node.", &[], self.desired_pods)
    }
}

/// Renders the current metrics in the Prometheus text format.
pub(crate) async fn render(server: &Server) -> Result<String, HttpError> {
    let running = i32::from(ContainerState::ContainerRunning);
    let containers = server.node.cri.containers(&[]).await.unwrap_or_default();
    let metrics = KubeletMetrics {
        node_name: server.node.config.node_name.clone(),
        running_containers: containers.iter().filter(|container| container.state == running).count(),
        desired_pods: server.pods.list().len(),
    };
    encode(metrics).map_err(|error| HttpError::internal(format!("failed to encode metrics: {error}")))
}

fn encode(metrics: KubeletMetrics) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(metrics));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_upstream_names_and_labels() -> fmt::Result {
        let text =
            encode(KubeletMetrics { node_name: "n".to_owned(), running_containers: 3, desired_pods: 2 })?;
        let samples: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            r#"kubelet_node_name{node="n"} 1"#,
            r#"kubelet_running_containers{container_state="running"} 3"#,
            "kubelet_desired_pods 2",
        ];
        assert_eq!(samples, expected);
        Ok(())
    }
}
