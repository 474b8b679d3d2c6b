# One collector per node prints the logs of that node's pods: `kubectl logs -l app=log-collector`.
# The workers of `xebec up` share /var/log/pods, so there each collector prints the logs of all nodes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [log-collector.yaml]
configMapGenerator:
- {name: log-collector, files: [collect]}
