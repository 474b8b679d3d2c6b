name: mirror
steps:
  - wait: {until: {run: [xebec, get, secret/a, secret/b]}}
  - xebec: [delete, configmap/b]
  - xebec: [label, configmap/a, mirror-]
  - xebec: [wait, secret/a, --for=delete]
  - xebec: [label, configmap/a, mirror=yes]
  - wait: {until: {run: [xebec, get, secret/a]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: a, labels: {mirror: "yes"}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: b, labels: {mirror: "yes"}}
