name: pod-features
description: runs pods with probes, hooks and volumes while their workers restart and lose power
topology: {masters: 3, workers: 2}
steps:
  - wait:
      until: {condition: {object: job/batch, type: Complete}}
  - fault: {kind: restart, nodes: [each-worker], for: 1s}
  # A restarted worker adopts its containers.
  - sleep: 15s
  - xebec: [wait, pod/db-0, "--for=jsonpath={.status.containerStatuses[0].restartCount}=0"]
  - fault: {kind: crash, nodes: [worker-of(app=db)], for: 3s}
  - xebec: [wait, pod/db-0, "--for=jsonpath={.status.containerStatuses[0].restartCount}=1"]
  - xebec: [rollout, restart, statefulset/db]
  - xebec: [rollout, status, statefulset/db]
expect:
  - neverTwo: {pods: app=db, perName: true}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {db.conf: "size = 1"}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {password: secret}
---
apiVersion: batch/v1
kind: Job
metadata: {name: batch}
spec:
  completions: 3
  template:
    spec:
      restartPolicy: Never
      initContainers:
        - {name: sidecar, image: xebec.invalid/sidecar:1, restartPolicy: Always}
      containers:
        - {name: work, image: xebec.invalid/work:1}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db}
    spec:
      securityContext: {runAsUser: 999, runAsNonRoot: true, fsGroup: 999}
      initContainers:
        - {name: migrate, image: xebec.invalid/db:1}
      containers:
        - name: db
          image: xebec.invalid/db:1
          startupProbe: {grpc: {port: 9000}}
          readinessProbe: {httpGet: {port: 8080}}
          livenessProbe: {exec: {command: [ping]}}
          lifecycle:
            postStart: {httpGet: {port: 8080}}
            preStop: {sleep: {seconds: 1}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/db.conf, subPath: db.conf}
            - {name: password, mountPath: /password}
            - {name: cache, mountPath: /cache, mountPropagation: HostToContainer}
            - {name: host, mountPath: /host}
      volumes:
        - {name: settings, configMap: {name: settings}}
        - {name: password, secret: {secretName: password}}
        - {name: cache, emptyDir: {medium: Memory}}
        # Nobody can create this directory on the real host.
        - {name: host, hostPath: {path: /proc/simulated, type: DirectoryOrCreate}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
