name: split-brain
description: cuts off the lease holder and a worker during a rollout
topology: {masters: 3, workers: 2}
probes:
  # This Service keeps sending some requests across the cut, until the silent worker is NotReady.
  - name: web-any-worker
    check: {http: {service: web}}
    timeout: 500ms
  # This one stays on the client's own worker.
  - name: web-same-worker
    check: {http: {service: web-local}}
# This is code, because it also pauses the holder's controllers to make them write too late. It rolls out the
# Deployment web in the namespace default, so add your own manifests and probes in another one.
procedure: split-brain
# For the partition alone, replace the procedure with:
# steps:
#   - fault: {kind: cut, nodes: [leader, any-worker], for: 10s}
expect:
  - downtime: {probe: web-same-worker, atMost: 30s}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  # All new pods start at once and are spread, so that each worker gets some.
  strategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: xebec.invalid/busybox:1
          command: [sh, -c, 'echo hello >/tmp/index.html; exec httpd -f -h /tmp']
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: web}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: web-local}
spec:
  selector: {app: web}
  ports: [{port: 80}]
  internalTrafficPolicy: Local
