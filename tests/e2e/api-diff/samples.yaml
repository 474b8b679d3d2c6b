# Objects with many fields, which complement the minimal ones in apiserver/kinds/tests/objects.yaml.
# Workloads have no replicas and pods have no scheduler, so that Xebec's controllers leave them alone.
- apiVersion: v1
  kind: Pod
  metadata: {name: containers, labels: {tier: front}}
  spec:
    schedulerName: nobody
    automountServiceAccountToken: false
    dnsConfig: {nameservers: [198.51.100.1], searches: [example.org], options: [{name: edns0}]}
    hostAliases: [{ip: 198.51.100.2, hostnames: [db]}]
    securityContext: {runAsUser: 1000, seccompProfile: {type: Localhost, localhostProfile: audit.json}}
    initContainers:
    - {name: proxy, image: "proxy:2", restartPolicy: Always, readinessProbe: {tcpSocket: {port: 15000}}}
    containers:
    - name: web
      image: "web:1"
      ports: [{name: http, containerPort: 8080}]
      envFrom: [{secretRef: {name: credentials}}]
      env:
      - {name: EMPTY, value: ""}
      - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
      - {name: MODE, valueFrom: {configMapKeyRef: {name: settings, key: mode}}}
      resources: {requests: {cpu: 250m}, limits: {cpu: 500m, memory: 256Mi}}
      livenessProbe: {httpGet: {port: http, httpHeaders: [{name: Accept, value: text/plain}]}}
      lifecycle: {preStop: {exec: {command: [drain]}}}
      securityContext: {readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: cache, mountPath: /cache}, {name: config, mountPath: /etc/web, readOnly: true}]
    volumes:
    - {name: cache, emptyDir: {sizeLimit: 1Gi}}
    - {name: logs, hostPath: {path: /var/log}}
    - {name: shared, nfs: {server: files, path: /export}}
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - name: config
      projected:
        sources:
        - configMap: {name: settings, items: [{key: mode, path: mode}]}
        - downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}
    tolerations: [{key: dedicated, operator: Exists, effect: NoSchedule}]
    topologySpreadConstraints:
    - {maxSkew: 2, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {tier: front}}}
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: NotIn, values: [slow]}]}]
      podAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 10, podAffinityTerm: {topologyKey: zone, labelSelector: {}, matchLabelKeys: [tier]}}
  status:
    phase: Running
    podIPs: [{ip: 198.51.100.3}]
    conditions: [{type: Ready, status: "False"}]
    containerStatuses: [{name: web, ready: false, state: {waiting: {reason: ContainerCreating}}}]
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: zero-values}
  spec:
    replicas: 0
    minReadySeconds: 0
    selector: {matchLabels: {app: zero}}
    strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
    template:
      metadata: {labels: {app: zero}, annotations: {}}
      spec: {hostNetwork: false, volumes: [], containers: [{name: c, image: "c:1", tty: false}]}
  status: {replicas: 3, updatedReplicas: 3, readyReplicas: 2, availableReplicas: 1}
- apiVersion: v1
  kind: Service
  metadata: {name: balanced}
  spec: {type: LoadBalancer, sessionAffinity: ClientIP, ports: [{name: https, port: 443, targetPort: https}]}
  status: {loadBalancer: {ingress: [{ip: 198.51.100.4}]}}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: conditions}
  spec: {maxUnavailable: 10%, selector: {matchExpressions: [{key: app, operator: Exists}]}}
  status:
    expectedPods: 2
    conditions: [{type: DisruptionAllowed, status: "False", reason: SyncFailed, lastTransitionTime: "2010-01-01T00:00:00Z"}]
