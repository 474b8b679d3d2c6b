# The format is documented in ../rules.rs.
- kind: v1 ComponentStatus
  state: "partial: reflects only the quorum and the leader lease"
- kind: v1 ConfigMap
  defaults: []
  invalid:
  - with: {data: {a/b: c}}
    errors: |
      data[a/b]: Invalid value: "a/b": a valid config key must consist of alphanumeric characters, '-', '_' or '.'...
  - with: {binaryData: {a: Yg==}}
    errors: |
      data[a]: Invalid value: "a": duplicate of key present in binaryData
  updates:
  - given: {immutable: true}
    with: {data: {a: other}, immutable: false}
    errors: |
      data: Forbidden: field is immutable when `immutable` is set
      immutable: Forbidden: field is immutable when `immutable` is set
- kind: v1 Endpoints
  defaults:
  - given: {subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{port: 80}]}]}
    becomes: {subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{port: 80, protocol: TCP}]}]}
  invalid:
  - with: {subsets: [{}, {addresses: [{ip: 127.0.0.1}, {ip: 224.0.0.9}], ports: [{port: 0}]}]}
    errors: |
      subsets[0]: Required value: must specify `addresses` or `notReadyAddresses`
      subsets[1].addresses[0].ip: Invalid value: "127.0.0.1": may not be in the loopback range (127.0.0.0/8, ::1/128)
      subsets[1].addresses[1].ip: Invalid value: "224.0.0.9": may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)
      subsets[1].ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive
  - with: {subsets: [{notReadyAddresses: [{ip: 10.0.0.1}], ports: [{port: 80}, {port: 81}]}]}
    errors: |
      subsets[0].ports[0].name: Required value
      subsets[0].ports[1].name: Required value
  updates: []
- kind: v1 Event
  defaults: []
  invalid:
  - with: {involvedObject: {namespace: other}}
    errors: |
      involvedObject.namespace: Invalid value: "other": does not match event.namespace
  updates: []
- kind: v1 LimitRange
  defaults:
  - given: {spec: {limits: [{type: Container, max: {cpu: "2"}, min: {cpu: 100m, memory: 1Mi}}]}}
    becomes:
      spec:
        limits:
        - type: Container
          max: {cpu: "2"}
          min: {cpu: 100m, memory: 1Mi}
          default: {cpu: "2"}
          defaultRequest: {cpu: "2", memory: 1Mi}
  invalid:
  - with: {spec: {limits: [{type: PersistentVolumeClaim}, {type: Pod, default: {cpu: "1"}}, {type: Things}, {type: Pod}]}}
    errors: |
      spec.limits[0].limits: Required value: either minimum or maximum storage value is required, but neither was provided
      spec.limits[1].default: Forbidden: may not be specified when `type` is 'Pod'
      spec.limits[2].type: Invalid value: "Things": must be a standard limit type or fully qualified
      spec.limits[3].type: Duplicate value: "Pod"
  - with: {spec: {limits: [{type: Container, min: {cpu: "2"}, max: {cpu: "1"}}]}}
    errors: |
      spec.limits[0].min[cpu]: Invalid value: "2": min value 2 is greater than max value 1
      spec.limits[0].defaultRequest[cpu]: Invalid value: "1": min value 2 is greater than default request value 1
      spec.limits[0].default[cpu]: Invalid value: "2": min value 2 is greater than default value 1
  - with: {spec: {limits: null}}
    errors: ""
  updates: []
- kind: v1 Namespace
  defaults:
  - given: {metadata: {name: a}}
    becomes: {metadata: {name: a, labels: {kubernetes.io/metadata.name: a}}, status: {phase: Active}}
  invalid:
  - with: {metadata: {name: a.b}}
    errors: |
      metadata.name: Invalid value: "a.b": must not contain dots
  updates: []
- kind: v1 Node
  defaults:
  - given: {status: {capacity: {cpu: "4"}}}
    becomes: {status: {capacity: {cpu: "4"}, allocatable: {cpu: "4"}}}
  invalid:
  - with: {spec: {podCIDR: 10.1.0.1/24, podCIDRs: [10.1.0.1/24], taints: [{key: a, effect: Never}, {key: b}]}}
    errors: |
      spec.podCIDRs[0]: Invalid value: "10.1.0.1/24": must not have bits set beyond the prefix length
      metadata.taints[0].effect: Unsupported value: "Never": supported values: "NoSchedule", "PreferNoSchedule", "NoExecute"
      metadata.taints[1].effect: Required value
  updates:
  - given: {spec: {providerID: a}}
    with: {spec: {podCIDR: 10.2.0.0/24, podCIDRs: [10.2.0.0/24], providerID: b}}
    errors: |
      spec.podCIDRs: Forbidden: node updates may not change podCIDR except from "" to valid
      spec.providerID: Forbidden: node updates may not change providerID except from "" to valid
- kind: v1 PersistentVolumeClaim
  defaults:
  - given: {spec: {}}
    becomes: {spec: {volumeMode: Filesystem}, status: {phase: Pending}}
  invalid:
  - with: {spec: {accessModes: [Sometimes], resources: {requests: {storage: "0"}}}}
    errors: |
      spec.accessModes: Unsupported value: "Sometimes": supported values: "ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"
      spec.resources[storage]: Invalid value: "0": must be greater than zero
  - with: {spec: {accessModes: null, resources: null}}
    errors: |
      spec.accessModes: Required value: at least 1 access mode is required
      spec.resources[storage]: Required value
  updates:
  - with: {spec: {volumeName: other, volumeMode: Block}}
    errors: |
      spec: Forbidden: spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims...
      volumeMode: Invalid value: "Block": field is immutable
  - with: {spec: {resources: {requests: {storage: 2Gi}}, volumeAttributesClassName: fast}}
    errors: ""
  - with: {spec: {resources: {requests: {storage: 512Mi}}}}
    errors: |
      spec.resources.requests.storage: Forbidden: field can not be less than status.capacity
  - given: {spec: {resources: {requests: {storage: 3Gi}}}}
    with: {spec: {resources: {requests: {storage: 2Gi}}}}
    errors: ""
  - given: {status: {phase: Pending}}
    with: {spec: {resources: {requests: {storage: 2Gi}}}}
    errors: |
      spec: Forbidden: spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims...
- kind: v1 PersistentVolume
  defaults:
  - given: {spec: {hostPath: {path: /a}}}
    becomes:
      spec: {hostPath: {path: /a, type: ""}, persistentVolumeReclaimPolicy: Retain, volumeMode: Filesystem}
      status: {phase: Pending}
  invalid:
  - with: {spec: {accessModes: null, capacity: null, hostPath: null}}
    errors: |
      spec.accessModes: Required value
      spec.capacity: Required value
      spec.capacity: Unsupported value: null: supported values: "storage"
      spec: Required value: must specify a volume type
  - with: {spec: {hostPath: null, csi: {driver: a.io, volumeHandle: h, nodePublishSecretRef: {name: s}}}}
    errors: |
      spec.csi.nodePublishSecretRef.namespace: Required value
  updates:
  - with: {spec: {hostPath: {path: /other}, volumeMode: Block}}
    errors: |
      spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation...
      volumeMode: Invalid value: "Block": field is immutable
- kind: v1 Pod
  defaults:
  - given: {spec: {containers: [{name: a, image: "a:1"}]}}
    becomes:
      spec:
        containers:
        - name: a
          image: "a:1"
          imagePullPolicy: IfNotPresent
          resources: {}
          terminationMessagePath: /dev/termination-log
          terminationMessagePolicy: File
        dnsPolicy: ClusterFirst
        enableServiceLinks: true
        restartPolicy: Always
        schedulerName: default-scheduler
        securityContext: {}
        terminationGracePeriodSeconds: 30
  invalid:
  - with:
      spec:
        os: {name: windows}
        hostPID: true
        volumes: [{name: v, emptyDir: {}}, {name: s, secret: {secretName: s, items: [{key: k, path: ..data}]}}]
        containers:
        - name: c
          image: i
          restartPolicyRules: [{action: Restart, exitCodes: {operator: In}}]
          resources: {requests: {example.com/gpu: "1"}}
          volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}]
    errors: |
      spec.hostPID: Forbidden: cannot be set for a windows pod
      spec.volumes[1].secret.items[0].path: Invalid value: "..data": must not start with '..'
      spec.containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used
      spec.containers[0].resources.limits: Required value: Limit must be set for non overcommitable resources
      spec.containers[0].volumeMounts.mountPropagation: Forbidden: Bidirectional mount propagation is available only...
  - with: {spec: null}
    errors: |
      spec.containers: Required value
  - with: {spec: {containers: [{name: c, resources: {limits: {disk: "1"}}}], restartPolicy: Sometimes}}
    errors: |
      spec.containers[0].image: Required value
      spec.containers[0].resources.limits[disk]: Invalid value: "disk": must be a standard resource type or fully qualified
      spec.containers[0].resources.limits[disk]: Invalid value: "disk": must be a standard resource for containers
      spec.containers[0].resources.requests[disk]: Invalid value: "disk": must be a standard resource type or fully qualified
      spec.containers[0].resources.requests[disk]: Invalid value: "disk": must be a standard resource for containers
      spec.restartPolicy: Unsupported value: "Sometimes": supported values: "Always", "OnFailure", "Never"
  - with:
      spec:
        containers: [{name: c, image: "a:1", resources: {requests: {cpu: "2"}, limits: {cpu: "3"}}}]
        dnsConfig: {nameservers: [here]}
        resources: {requests: {cpu: "1"}, limits: {cpu: "2"}}
    errors: |
      spec.dnsConfig.nameservers[0]: Invalid value: "here": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)
      spec.resources.containers[0][cpu].limits: Invalid value: "3": must be less than or equal to pod limits of 2
      spec.resources.requests[cpu]: Invalid value: "1": must be greater than or equal to aggregate container requests of 2
  - with: {metadata: {annotations: {controller.kubernetes.io/pod-deletion-cost: "+1"}}}
    errors: |
      metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: "+1": must be a 32bit integer
  - with: {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/other: runtime/default}}}
    errors: |
      metadata.annotations[container.apparmor.security.beta.kubernetes.io/other]: Invalid value: "other":...
  - with: {metadata: {finalizers: [plain]}}
    errors: |
      metadata.finalizers[0]: Invalid value: "plain": name is neither a standard finalizer name nor is it fully...
  - with: {spec: {os: {name: windows}, hostPID: true, securityContext: {runAsUser: 1}}}
    errors: |
      spec.hostPID: Forbidden: cannot be set for a windows pod
      spec.securityContext.runAsUser: Forbidden: cannot be set for a windows pod
  - with: {spec: {securityContext: {windowsOptions: {hostProcess: true}}}}
    errors: |
      spec.hostNetwork: Invalid value: false: hostNetwork must be true if pod contains any hostProcess containers
  - with: {spec: {volumes: [{name: v, iscsi: {targetPortal: a, iqn: b, lun: 256}}]}}
    errors: |
      spec.volumes[0].iscsi.iqn: Invalid value: "b": must be valid format starting with iqn, eui, or naa
      spec.volumes[0].iscsi.lun: Invalid value: 256: must be between 0 and 255, inclusive
  updates:
  - given: {spec: {schedulingGates: [{name: g}], nodeSelector: {a: b}}}
    with: {spec: {nodeSelector: {a: c}}}
    errors: |
      spec.nodeSelector: Invalid value: ...
  - with: {spec: {nodeName: other}}
    errors: |
      spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`...
- kind: v1 PodTemplate
  state: "done: stored but unused, as upstream"
  defaults:
  - given: {}
    becomes:
      template:
        spec:
          dnsPolicy: ClusterFirst
          restartPolicy: Always
          schedulerName: default-scheduler
          securityContext: {}
          terminationGracePeriodSeconds: 30
  - given: {template: {spec: {containers: [{name: a, image: a, ports: [{containerPort: 80}]}]}}}
    becomes:
      template:
        spec:
          containers:
          - name: a
            image: a
            imagePullPolicy: Always
            ports: [{containerPort: 80, protocol: TCP}]
            resources: {}
            terminationMessagePath: /dev/termination-log
            terminationMessagePolicy: File
          dnsPolicy: ClusterFirst
          restartPolicy: Always
          schedulerName: default-scheduler
          securityContext: {}
          terminationGracePeriodSeconds: 30
  invalid:
  - with: {template: {metadata: {labels: {a: b c}}, spec: {containers: null}}}
    errors: |
      template.labels: Invalid value: "b c": a valid label must be an empty string or consist of alphanumeric characters...
      template.spec.containers: Required value
  updates: []
- kind: v1 ReplicationController
  defaults:
  - given: {spec: {template: {metadata: {labels: {a: b}}}}}
    becomes:
      metadata: {labels: {a: b}}
      spec:
        replicas: 1
        selector: {a: b}
        template:
          metadata: {labels: {a: b}}
          spec:
            dnsPolicy: ClusterFirst
            restartPolicy: Always
            schedulerName: default-scheduler
            securityContext: {}
            terminationGracePeriodSeconds: 30
  invalid:
  - with: {spec: {replicas: -1, selector: {app: other}}}
    errors: |
      spec.replicas: Invalid value: -1: must be greater than or equal to 0
      spec.template.metadata.labels: Invalid value: {"app":"web"}: `selector` does not match template `labels`
  - with: {spec: {template: null}}
    errors: |
      spec.template: Required value
  updates: []
- kind: v1 ResourceQuota
  defaults: []
  invalid:
  - with: {spec: {hard: {pods: "-1", things: "1", services: 500m}, scopes: [BestEffort, NotBestEffort, Odd]}}
    errors: |
      spec.hard[pods]: Invalid value: "-1": must be greater than or equal to 0
      spec.hard[services]: Invalid value: "500m": must be an integer
      spec.hard[things]: Invalid value: "things": must be a standard resource type or fully qualified
      spec.hard[things]: Invalid value: "things": must be a standard resource for quota
      spec.scopes: Invalid value: ["BestEffort","NotBestEffort","Odd"]: unsupported scope applied to resource
      spec.scopes: Invalid value: ["BestEffort","NotBestEffort","Odd"]: unsupported scope
      spec.scopes: Invalid value: ["BestEffort","NotBestEffort","Odd"]: conflicting scopes
  - with: {spec: {hard: {pods: "5", count/deployments.apps: "2", requests.cpu: 1500m}}}
    errors: ""
  - with: {spec: {scopeSelector: {matchExpressions: [{scopeName: Terminating, operator: In}]}}}
    errors: |
      spec.scopeSelector.matchExpressions.operator: Invalid value: "In": must be 'Exists' when scope is any of...
      spec.scopeSelector.matchExpressions.values: Required value: must be at least one value when `operator` is 'In' or 'NotIn' for scope selector
  - with: {spec: {scopes: [BestEffort, NotBestEffort], hard: {count/secrets: null, limits.cpu: null}}}
    errors: |
      spec.scopes: Invalid value: ["BestEffort","NotBestEffort"]: conflicting scopes
  updates:
  - given: {spec: {scopes: [Terminating]}}
    with: {spec: {scopes: [NotTerminating]}}
    errors: |
      spec.scopes: Invalid value: ["NotTerminating"]: field is immutable
- kind: v1 Secret
  defaults:
  - given: {stringData: {a: b}, data: {c: ZA==}}
    becomes: {type: Opaque, data: {a: Yg==, c: ZA==}}
  invalid:
  - with: {type: kubernetes.io/tls}
    errors: |
      data[tls.crt]: Required value
      data[tls.key]: Required value
  updates:
  - with: {type: other}
    errors: |
      type: Invalid value: "other": field is immutable
- kind: v1 ServiceAccount
  defaults: []
  invalid: []
  updates: []
- kind: v1 Service
  defaults:
  - given: {spec: {type: LoadBalancer, sessionAffinity: ClientIP, ports: [{port: 80}]}}
    becomes:
      spec:
        type: LoadBalancer
        allocateLoadBalancerNodePorts: true
        externalTrafficPolicy: Cluster
        internalTrafficPolicy: Cluster
        ports: [{port: 80, protocol: TCP, targetPort: 80}]
        sessionAffinity: ClientIP
        sessionAffinityConfig: {clientIP: {timeoutSeconds: 10800}}
      status: {loadBalancer: {}}
  invalid:
  - with: {spec: {ports: null, loadBalancerSourceRanges: [10.0.0.1/8, " 10.0.0.0/8 "]}}
    errors: |
      spec.ports: Required value
      spec.LoadBalancerSourceRanges[0]: Invalid value: "10.0.0.1/8": must not have bits set beyond the prefix length
  - with: {spec: {clusterIPs: [10.96.0.5, 10.96.0.7]}}
    errors: |
      spec.clusterIPs: Invalid value: ["10.96.0.5","10.96.0.7"]: may specify no more than one IP for each IP family
  - with: {spec: {trafficDistribution: Far}}
    errors: |
      spec.trafficDistribution: Unsupported value: "Far": supported values: "PreferClose", "PreferSameZone",...
  updates:
  - with: {spec: {clusterIP: 10.96.0.6}}
    errors: |
      spec.clusterIPs[0]: Invalid value: ["10.96.0.6"]: may not change once set
  # Values that are already stored remain valid.
  - given: {spec: {loadBalancerSourceRanges: [10.0.0.1/8]}}
    with: {spec: {selector: {app: other}}}
    errors: ""
