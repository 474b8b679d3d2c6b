apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
- {apiGroups: [""], resources: [nodes, services, endpoints, pods], verbs: [list, watch]}
- {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
- {nonResourceURLs: [/metrics, /metrics/slis], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: default, namespace: monitoring}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus}
spec:
  containers:
  - name: prometheus
    image: $IMAGE
    command: [/opt/prometheus, --config.file=/config/config]
    ports: [{containerPort: 9090, hostPort: 9090}]
    readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 2}
    volumeMounts:
    - {name: config, mountPath: /config}
    - {name: bin, mountPath: /opt, readOnly: true}
    - {name: lib, mountPath: /lib, readOnly: true}
    - {name: lib64, mountPath: /lib64, readOnly: true}
  volumes:
  - {name: config, configMap: {name: prometheus}}
  - {name: bin, hostPath: {path: $BIN}}
  - {name: lib, hostPath: {path: /usr/lib}}
  - {name: lib64, hostPath: {path: /usr/lib64}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: monitored}
spec: {capacity: {storage: 4Mi}, accessModes: [ReadWriteOnce], hostPath: {path: $VOLUME}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web}
spec: {resources: {requests: {storage: 4Mi}}, accessModes: [ReadWriteOnce], storageClassName: "", volumeName: monitored}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: $IMAGE
        command: [sh, -c, "dd if=/dev/zero of=/written count=1 conv=fsync && exec httpd -f -h /var/www"]
        resources: {requests: {cpu: 10m}, limits: {cpu: 1, memory: 64Mi}}
        readinessProbe: {httpGet: {port: 80}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: web}}]
---
# From here on, a healthy object of each further kind whose status the alerts read.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: idle, image: "$IMAGE", command: [sleep, "86400"]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: idle, image: "$IMAGE", command: [sleep, "86400"]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: once, image: "$IMAGE", command: ["true"]}]
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 2
  # Above the container's limit, so that it never scales.
  targetCPUUtilizationPercentage: 20000
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: claims}
spec: {hard: {persistentvolumeclaims: 10}}
