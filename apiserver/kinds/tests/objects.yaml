# A minimal valid sample of every kind that can be created and listed, with a status if the kind has one.
# The name defaults to `example`; the test sets the namespace.
- {apiVersion: v1, kind: ConfigMap, data: {a: b, c: d}}
- apiVersion: v1
  kind: Endpoints
  subsets: [{addresses: [{ip: 10.0.0.1}, {ip: 10.0.0.2}], ports: [{name: http, port: 80}]}]
- apiVersion: v1
  kind: Event
  involvedObject: {apiVersion: v1, kind: Pod, namespace: kinds, name: web, fieldPath: "spec.containers{c}"}
  reason: Started
  type: Normal
  message: Started container c
  source: {component: kubelet, host: n1}
  firstTimestamp: "2026-01-01T00:00:00Z"
  lastTimestamp: "2026-01-01T00:01:00Z"
  count: 2
- apiVersion: v1
  kind: LimitRange
  spec: {limits: [{type: PersistentVolumeClaim, min: {storage: 1Ki}}]}
- {apiVersion: v1, kind: Namespace, status: {phase: Active}}
- apiVersion: v1
  kind: Node
  metadata: {labels: {node-role.kubernetes.io/worker: ""}}
  spec: {podCIDR: 10.1.0.0/24, podCIDRs: [10.1.0.0/24], unschedulable: true}
  status:
    addresses: [{type: InternalIP, address: 192.0.2.1}, {type: Hostname, address: example}]
    conditions: [{type: Ready, status: "True", reason: KubeletReady, message: ok}]
    nodeInfo:
      {architecture: amd64, bootID: b, containerRuntimeVersion: "containerd://1.6.0", kernelVersion: "6.1",
       kubeProxyVersion: "", kubeletVersion: v1.36.0, machineID: m, operatingSystem: linux,
       osImage: Debian, systemUUID: s}
- apiVersion: v1
  kind: PersistentVolumeClaim
  spec: {storageClassName: gold, accessModes: [ReadWriteOnce], volumeName: pv,
         resources: {requests: {storage: 1Gi}}}
  status: {phase: Bound, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}}
- apiVersion: v1
  kind: PersistentVolume
  spec: {storageClassName: gold, accessModes: [ReadWriteOnce, ReadOnlyMany], capacity: {storage: 1Gi},
         persistentVolumeReclaimPolicy: Retain, hostPath: {path: /var/data},
         claimRef: {apiVersion: v1, kind: PersistentVolumeClaim, namespace: kinds, name: data}}
  status: {phase: Bound}
- apiVersion: v1
  kind: Pod
  spec: {containers: [{name: c, image: "busybox:1"}], hostNetwork: false}
  status:
    phase: Running
    podIP: 10.1.0.5
    podIPs: [{ip: 10.1.0.5}]
    conditions: [{type: Ready, status: "True"}]
    containerStatuses:
    - {name: c, image: "busybox:1", imageID: "", ready: true, restartCount: 0,
       state: {running: {startedAt: "2026-01-01T00:00:00Z"}}}
- apiVersion: v1
  kind: PodTemplate
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: "busybox:1"}]}}
- apiVersion: v1
  kind: ReplicationController
  spec:
    replicas: 2
    selector: {app: web}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: "busybox:1"}]}}
  status: {replicas: 2, readyReplicas: 1}
- apiVersion: v1
  kind: ResourceQuota
  spec: {hard: {count/secrets: "9", limits.cpu: "4"}}
  status: {hard: {count/secrets: "9", limits.cpu: "4"}, used: {count/secrets: "1", limits.cpu: 500m}}
- {apiVersion: v1, kind: Secret, type: example.com/own, data: {a: Yg==}}
- {apiVersion: v1, kind: ServiceAccount, automountServiceAccountToken: false}
- apiVersion: v1
  kind: Service
  spec: {type: LoadBalancer, clusterIP: 10.96.0.5, selector: {app: web},
         ports: [{name: http, port: 80, nodePort: 30001}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.example.com}
  spec: {group: example.com, version: v1, groupPriorityMinimum: 1000, versionPriority: 10,
         service: {namespace: kinds, name: api}, insecureSkipTLSVerify: true}
  status: {conditions: [{type: Available, status: "False", reason: ServiceNotFound, message: none}]}
- apiVersion: apps/v1
  kind: ControllerRevision
  metadata:
    ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: web, uid: u, controller: true}]
  revision: 3
  data: {spec: {}}
- apiVersion: apps/v1
  kind: DaemonSet
  spec:
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec: {nodeSelector: {disk: ssd}, containers: [{name: c, image: "busybox:1"}]}
  status: {desiredNumberScheduled: 3, currentNumberScheduled: 2, numberReady: 1, updatedNumberScheduled: 1,
           numberAvailable: 1, numberMisscheduled: 0}
- apiVersion: apps/v1
  kind: Deployment
  spec:
    replicas: 3
    selector: {matchLabels: {app: web}, matchExpressions: [{key: tier, operator: NotIn, values: [db]}]}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: "busybox:1"}]}}
  status: {replicas: 3, readyReplicas: 2, updatedReplicas: 3, availableReplicas: 2}
- apiVersion: apps/v1
  kind: ReplicaSet
  spec:
    replicas: 3
    selector: {matchLabels: {app: web, track: blue}}
    template: {metadata: {labels: {app: web, track: blue}}, spec: {containers: [{name: c, image: "busybox:1"}]}}
  status: {replicas: 3, readyReplicas: 2}
- apiVersion: apps/v1
  kind: StatefulSet
  spec:
    replicas: 3
    serviceName: web
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: "busybox:1"}]}}
  status: {replicas: 3, readyReplicas: 2, availableReplicas: 2}
- apiVersion: events.k8s.io/v1
  kind: Event
  regarding: {apiVersion: v1, kind: Pod, namespace: kinds, name: web}
  reason: Scheduled
  action: Binding
  type: Normal
  note: Assigned to n1
  eventTime: "2026-01-01T00:00:00.000000Z"
  reportingController: example.com/scheduler
  reportingInstance: scheduler-1
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec:
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
    minReplicas: 1
    maxReplicas: 5
    metrics:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}
    - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 100Mi}}}
  status:
    currentReplicas: 2
    desiredReplicas: 3
    currentMetrics: [{type: Resource, resource: {name: cpu, current: {averageUtilization: 90, averageValue: 90m}}}]
    conditions: [{type: AbleToScale, status: "True"}]
- apiVersion: autoscaling/v1
  kind: HorizontalPodAutoscaler
  spec:
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
    minReplicas: 2
    maxReplicas: 5
    targetCPUUtilizationPercentage: 70
  status: {currentReplicas: 2, desiredReplicas: 3, currentCPUUtilizationPercentage: 75}
- apiVersion: batch/v1
  kind: CronJob
  spec:
    schedule: "*/5 * * * *"
    timeZone: Europe/Berlin
    jobTemplate:
      spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: "busybox:1"}]}}}
  status: {active: [{apiVersion: batch/v1, kind: Job, name: a, namespace: kinds}]}
- apiVersion: batch/v1
  kind: Job
  spec: {completions: 3, template: {spec: {restartPolicy: Never, containers: [{name: c, image: "busybox:1"}]}}}
  status: {active: 1, succeeded: 1, ready: 1, startTime: "2026-01-01T00:00:00Z"}
- apiVersion: certificates.k8s.io/v1
  kind: ClusterTrustBundle
  spec:
    trustBundle: |
      -----BEGIN CERTIFICATE-----
      MIIBMDCB46ADAgECAhQiBbU5tJoBa0uhf3sstl2xzuTHSDAFBgMrZXAwDTELMAkG
      A1UEAwwCY2EwIBcNMjYxMjI3MjIyNDQzWhgPMjEyNjEyMDMyMjI0NDNaMA0xCzAJ
      BgNVBAMMAmNhMCowBQYDK2VwAyEArlwGnko4qt1v8nxc/o0SnumxSENDWFMcgYuC
      0fHBvuijUzBRMB0GA1UdDgQWBBS3EUl2s0r6zzYvhpFmt6FxRLk96jAfBgNVHSME
      GDAWgBS3EUl2s0r6zzYvhpFmt6FxRLk96jAPBgNVHRMBAf8EBTADAQH/MAUGAytl
      cANBAFhb/VDeoVX1sCN67q6UXwBBT1RmiS1/A8O5++H25H09KrYdLX9v+JW/miG4
      +qw7eEgfjE5jZYpsIkEhJVz+/wY=
      -----END CERTIFICATE-----
- apiVersion: certificates.k8s.io/v1
  kind: PodCertificateRequest
  status: {}
  spec:
    signerName: example.com/web
    podName: web
    podUID: p
    serviceAccountName: default
    serviceAccountUID: s
    nodeName: worker
    nodeUID: w
    stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAEyF/kwhg1W8cZsQnUnLQukgvIa2+3gazI/vEXRFsSu+gADAFBgMrZXADQQD7dzMuB0ZgcaDATaq9eN7BcbcN0R8+girA3ZDtsy0RCUD7eQhPGYWjVZLcheg2scsrKnGRbaHCQGHTQQ2L5PAC
- apiVersion: storagemigration.k8s.io/v1
  kind: StorageVersionMigration
  status: {}
  spec: {resource: {group: example.com, resource: widgets}}
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  spec:
    signerName: kubernetes.io/kube-apiserver-client-kubelet
    usages: [client auth, digital signature]
    expirationSeconds: 3600
    request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlId01JR1hBZ0VBTURVeEZUQVRCZ05WQkFvTURITjVjM1JsYlRwdWIyUmxjekVjTUJvR0ExVUVBd3dUYzNsegpkR1Z0T201dlpHVTZaWGhoYlhCc1pUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQUJQKytTTXh3ClJNQVo2YmdROEJIcmo1ODk2dVFiSlBEeURqQUNsTVpPYllweXY1SFRVVWpuQnlmaDB6ajViMmgzSGJZeXRjTUIKZmVGRWx6ME1BT2FmYjd1Z0FEQUtCZ2dxaGtqT1BRUURBZ05JQURCRkFpRUF1QkFhUXF5R0IyRkZnYlZ0REJSdwpDN0NMZ3JzbW91VmNsVWJoQVJRak1IQUNJRnNFTVhDQ2syRnR5cDExRE9KNVk1a0x0U2lhNm5lR2ZuQ0pUdDZLCmtWeFMKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
  status: {conditions: [{type: Failed, status: "True", reason: Broken, message: "no"}]}
- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  spec: {controller: example.com/ingress, parameters: {apiGroup: example.com, kind: Settings, name: main}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  spec:
    ingressClassName: example
    tls: [{hosts: [www.example.com]}]
    rules:
    - host: www.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}
- apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: 10.96.0.9}
  spec: {parentRef: {resource: services, namespace: kinds, name: web}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress], ingress: [{from: [{podSelector: {}}]}]}
- apiVersion: networking.k8s.io/v1
  kind: ServiceCIDR
  spec: {cidrs: [10.100.0.0/16, "fd00:1::/112"]}
  status: {conditions: [{type: Ready, status: "True", reason: "", message: "",
                         lastTransitionTime: "2026-01-01T00:00:00Z"}]}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  spec: {minAvailable: 50%, selector: {matchLabels: {app: web}}}
  status: {observedGeneration: 1, disruptionsAllowed: 1, currentHealthy: 2, desiredHealthy: 1, expectedPods: 2}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
  subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: User, name: jane}
  - {kind: ServiceAccount, namespace: kinds, name: robot}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
  subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: devs}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: csi.example.com}
  spec: {attachRequired: false, podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral]}
- apiVersion: storage.k8s.io/v1
  kind: CSINode
  status: {}
  spec: {drivers: [{name: csi.example.com, nodeID: n1, topologyKeys: [zone]}]}
- apiVersion: storage.k8s.io/v1
  kind: CSIStorageCapacity
  storageClassName: gold
  capacity: 10Gi
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
  provisioner: example.com/local
  allowVolumeExpansion: true
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  spec: {attacher: csi.example.com, nodeName: n1, source: {persistentVolumeName: pv}}
  status: {attached: true}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttributesClass
  driverName: csi.example.com
  parameters: {iops: "100"}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicy
  metadata: {name: policy.example.com}
  spec:
    reinvocationPolicy: Never
    failurePolicy: Ignore
    matchConstraints:
      resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
    mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingAdmissionPolicyBinding
  metadata: {name: binding.example.com}
  spec: {policyName: policy.example.com}
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  webhooks:
  - name: mutate.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: kinds, name: hook}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: policy.example.com}
  spec:
    paramKind: {apiVersion: v1, kind: ConfigMap}
    matchConstraints:
      resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
    validations: [{expression: "true"}]
  status: {observedGeneration: 1}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: binding.example.com}
  spec:
    policyName: policy.example.com
    validationActions: [Deny]
    paramRef: {name: settings, namespace: kinds, parameterNotFoundAction: Deny}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  webhooks:
  - name: validate.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {url: "https://hook.example.com/validate"}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: widgets.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {kind: Widget, plural: widgets}
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  status: {conditions: [{type: Established, status: "True"}],
           acceptedNames: {kind: Widget, plural: widgets}, storedVersions: [v1]}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, value: 1000, description: high}
- apiVersion: coordination.k8s.io/v1
  kind: Lease
  spec: {holderIdentity: master-1, leaseDurationSeconds: 15}
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, handler: runc}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  addressType: IPv4
  ports: [{name: http, port: 80, protocol: TCP}]
  endpoints: [{addresses: [10.0.0.1]}, {addresses: [10.0.0.2]}, {addresses: [10.0.0.3]}, {addresses: [10.0.0.4]}]
- apiVersion: resource.k8s.io/v1
  kind: DeviceTaintRule
  status: {}
  spec: {deviceSelector: {pool: n1}, taint: {key: repair, value: fan, effect: NoExecute, timeAdded: "2026-01-01T00:00:00Z"}}
- apiVersion: resource.k8s.io/v1
  kind: DeviceClass
  metadata: {name: gpu.example.com}
  spec: {selectors: [{cel: {expression: "device.driver == 'gpu.example.com'"}}]}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu.example.com}}]}}
  status:
    reservedFor: [{resource: pods, name: web, uid: u}]
    allocation: {devices: {results: [{request: gpu, driver: gpu.example.com, pool: p, device: d}]}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaimTemplate
  spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu.example.com}}]}}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  spec: {driver: gpu.example.com, nodeName: n1, pool: {name: n1, generation: 1, resourceSliceCount: 1},
         devices: [{name: gpu-0}]}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  spec:
    priorityLevelConfiguration: {name: global-default}
    matchingPrecedence: 500
    distinguisherMethod: {type: ByUser}
    rules:
    - subjects: [{kind: Group, group: {name: "system:authenticated"}}]
      resourceRules: [{verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true, namespaces: ["*"]}]
  status: {conditions: [{type: Dangling, status: "False"}]}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  spec:
    type: Limited
    limited:
      nominalConcurrencyShares: 20
      limitResponse: {type: Queue, queuing: {queues: 64, handSize: 6, queueLengthLimit: 50}}
  status: {conditions: [{type: Ready, status: "True"}]}
