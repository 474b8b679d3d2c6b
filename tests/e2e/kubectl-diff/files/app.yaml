# What the invocations change. It has no pods, so that the results do not depend on timing.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, labels: {app: api}}
data: {color: blue, log-level: info}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: api, labels: {app: api}}
spec:
  replicas: 0
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      containers:
      - {name: api, image: "absent.invalid/api:1", ports: [{containerPort: 8080}, {containerPort: 53, protocol: UDP}]}
      - {name: proxy, image: "absent.invalid/proxy:1"}
