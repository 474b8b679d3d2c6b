# The conditions of kube-prometheus's alerts that depend on what Xebec reports, in a simpler form.
groups:
- name: xebec
  rules:
  - alert: Watchdog
    expr: vector(1)
  - alert: TargetDown
    expr: up == 0
  - alert: ClientCertificateExpires
    expr: rate(apiserver_client_certificate_expiration_seconds_bucket{le="604800"}[1m]) > 0
  - alert: KubeletCertificateExpires
    expr: kubelet_certificate_manager_client_ttl_seconds < 604800 or kubelet_certificate_manager_server_ttl_seconds < 604800
  - alert: RequestsFail
    expr: rate(apiserver_request_total{code=~"5.."}[1m]) > 0 or rate(rest_client_requests_total{code=~"5.."}[1m]) > 0
  - alert: RequestsAreTerminated
    expr: rate(apiserver_request_terminations_total[1m]) > 0
  - alert: RequestsAreSlow
    expr: histogram_quantile(0.99, sum by (le) (rate(apiserver_request_sli_duration_seconds_bucket[1m]))) > 1
  - alert: ExtensionIsUnavailable
    expr: aggregator_unavailable_apiservice > 0
  - alert: VersionsDiffer
    expr: count(count by (minor) (kubernetes_build_info)) > 1
  - alert: NodeIsNotReady
    expr: kube_node_status_condition{condition="Ready",status!="true"} > 0
  - alert: DeploymentLags
    expr: kube_deployment_metadata_generation > kube_deployment_status_observed_generation or kube_deployment_status_replicas_unavailable > 0
  - alert: KubePersistentVolumeFillingUp
    expr: kubelet_volume_stats_available_bytes < 0.03 * kubelet_volume_stats_capacity_bytes
