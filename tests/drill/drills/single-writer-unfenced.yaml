name: single-writer-unfenced
description: the same with short tolerations in place of fencing; must find two writers
topology: {masters: 3, workers: 2, nodeMonitorGracePeriod: 20s}
probes:
  - name: journal
    check: {appends: journal}
by: [cut]
steps:
  - sleep: 1s..4s
  - fault: {kind: $by, nodes: [worker-of(app=writer)]}
  # The failed worker runs no command, so this waits for the replacement.
  - wait:
      until: {exec: {pod: writer-0, command: ["true"]}}
  - sleep: 2s
  - heal
  - sleep: 5s
expect:
  - neverTwo:
      records: journal
      perName: true
      failsBecause: A toleration only deletes the pod from the API. Nothing stops it on a worker that never hears of that.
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
      labels: {app: writer}
    spec:
      # With a grace period, the pod would be Terminating until its worker returns.
      terminationGracePeriodSeconds: 0
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 1}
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
