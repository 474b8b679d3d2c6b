# The targets of kube-prometheus's ServiceMonitors, without its operator. That would list the nodes in a Service.
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [rules]
scrape_configs:
- job_name: apiserver
  scheme: https
  authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
  tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt, server_name: kubernetes}
  kubernetes_sd_configs: [{role: endpoints, namespaces: {names: [default]}}]
  relabel_configs:
  - action: keep
    source_labels: [__meta_kubernetes_service_label_component, __meta_kubernetes_service_label_provider, __meta_kubernetes_endpoint_port_name]
    regex: apiserver;kubernetes;https
- job_name: components
  <<: &components
    scheme: https
    authorization: *token
    tls_config: {insecure_skip_verify: true}
    kubernetes_sd_configs: &system [{role: endpoints, namespaces: {names: [kube-system]}}]
    relabel_configs:
    - action: keep
      source_labels: &name-and-port [__meta_kubernetes_service_label_app_kubernetes_io_name, __meta_kubernetes_endpoint_port_name]
      regex: (kube-scheduler|kube-controller-manager);https-metrics
    - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name], target_label: job}
    - &path {source_labels: [__metrics_path__], target_label: metrics_path}
- {job_name: component-slis, metrics_path: /metrics/slis, <<: *components}
- job_name: kubelet
  <<: &kubelet
    scheme: https
    authorization: *token
    tls_config: {insecure_skip_verify: true}
    honor_labels: true
    kubernetes_sd_configs: [{role: node}]
    relabel_configs:
    - {replacement: kubelet, target_label: job}
    - {source_labels: [__meta_kubernetes_node_name], target_label: node}
    - *path
- {job_name: cadvisor, metrics_path: /metrics/cadvisor, honor_timestamps: false, <<: *kubelet}
- {job_name: probes, metrics_path: /metrics/probes, <<: *kubelet}
- {job_name: kubelet-slis, metrics_path: /metrics/slis, <<: *kubelet}
# kube-prometheus has a dashboard for this job, but no target. The monitoring guide tells how to add this one.
- job_name: kube-proxy
  scheme: https
  authorization: *token
  tls_config: {insecure_skip_verify: true}
  kubernetes_sd_configs: [{role: node}]
  metric_relabel_configs: [{action: keep, source_labels: [__name__], regex: (kubeproxy|rest_client|process)_.+}]
- job_name: kube-state-metrics
  honor_labels: true
  kubernetes_sd_configs: *system
  relabel_configs: [{action: keep, source_labels: *name-and-port, regex: kube-state-metrics;(http-metrics|telemetry)}]
