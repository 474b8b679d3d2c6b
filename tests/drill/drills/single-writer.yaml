name: single-writer
description: cuts off, kills or freezes the worker of a fenced StatefulSet (--by)
topology: {masters: 3, workers: 2}
probes:
  - name: journal
    check: {appends: journal}
by: [cut, kill, freeze]
steps:
  - sleep: 1s..4s
  - fault: {kind: $by, nodes: [worker-of(app=writer)]}
  # Some seeds change the leader while it waits for the fence.
  - sleep: 1s..15s
  - fault: {kind: kill, nodes: [leader], for: 1s, chance: 0.4}
  # The failed worker runs no command, so this waits for the replacement.
  - wait:
      until: {exec: {pod: writer-0, command: ["true"]}}
  - sleep: 2s
  - heal
  # Time for the returning worker to start its old pod again, which it must not.
  - sleep: 5s
expect:
  - neverTwo: {records: journal, perName: true, replacedWithin: 30s}
  - downtime: {probe: journal, atMost: 30s}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  replicas: 1
  serviceName: writer
  selector:
    matchLabels: {app: writer}
  template:
    metadata:
      labels: {app: writer, xebec.io/fencing: "true"}
    spec:
      containers:
        - name: writer
          image: xebec.invalid/busybox:1
          command: [sh, -c, 'while true; do echo "$POD $NODE $POD_UID" >>/shared/journal; sleep 0.1; done']
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          volumeMounts:
            - {name: shared, mountPath: /shared}
      volumes:
        # Like a disk on a storage network, this stays writable for a worker that has lost the cluster.
        - name: shared
          hostPath: {path: "${DRILL_SHARED_DIR}"}
