# The format is documented in ../rules.rs.
- kind: storage.k8s.io/v1 CSIDriver
  state: done, without SELinux mounts
  defaults:
  - given: {spec: {}}
    becomes:
      spec:
        attachRequired: true
        fsGroupPolicy: ReadWriteOnceWithFSType
        podInfoOnMount: false
        preventPodSchedulingIfMissing: false
        requiresRepublish: false
        seLinuxMount: false
        storageCapacity: false
        volumeLifecycleModes: [Persistent]
  invalid:
  - with: {spec: {fsGroupPolicy: Never, volumeLifecycleModes: [Sometimes]}}
    errors: |
      spec.fsGroupPolicy: Unsupported value: "Never": supported values: "File", "None", "ReadWriteOnceWithFSType"
      spec.volumeLifecycleModes: Unsupported value: "Sometimes": supported values: "Persistent", "Ephemeral"
  - with: {spec: {nodeAllocatableUpdatePeriodSeconds: 1}}
    errors: |
      spec.nodeAllocatableUpdatePeriodSeconds: Invalid value: 1: must be greater than or equal to 10 seconds
  updates:
  - with: {spec: {attachRequired: true, volumeLifecycleModes: [Persistent]}}
    errors: |
      spec.attachedRequired: Invalid value: true: field is immutable
      spec.volumeLifecycleModes: Invalid value: ["Persistent"]: field is immutable
- kind: storage.k8s.io/v1 CSINode
  state: done
  defaults: []
  invalid:
  - with: {spec: {drivers: [{name: a.b, nodeID: "1"}, {name: a.b, nodeID: ""}]}}
    errors: |
      spec.drivers[1].nodeID: Required value
      spec.drivers[1].name: Duplicate value: "a.b"
  # Protobuf omits empty lists.
  - with: {spec: {drivers: null}}
    errors: ""
  updates:
  - with: {spec: {drivers: [{name: csi.example.com, nodeID: other, topologyKeys: [zone]}]}}
    errors: |
      spec.drivers: Invalid value: ...
  - with: {spec: {drivers: [{name: csi.example.com, nodeID: n1, topologyKeys: [zone], allocatable: {count: 5}}]}}
    errors: ""
- kind: storage.k8s.io/v1 CSIStorageCapacity
  state: done
  defaults: []
  invalid:
  - with: {storageClassName: null, capacity: -1Gi, nodeTopology: {matchExpressions: [{key: zone, operator: In}]}}
    errors: |
      storageClassName: Invalid value: "": a lowercase RFC 1123 subdomain must consist of...
      capacity: Invalid value: "-1Gi": must be greater than or equal to 0
      nodeTopology.matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'
  - with: {capacity: "-1"}
    errors: |
      capacity: Invalid value: "-1": must be greater than or equal to 0
  updates:
  - with: {storageClassName: silver, nodeTopology: {matchLabels: {zone: a}}}
    errors: |
      storageClassName: Invalid value: "silver": field is immutable
      nodeTopology: Invalid value: {"matchLabels":{"zone":"a"}}: field is immutable
- kind: storage.k8s.io/v1 StorageClass
  defaults:
  - given: {}
    becomes: {reclaimPolicy: Delete, volumeBindingMode: Immediate}
  invalid:
  - with: {provisioner: null, reclaimPolicy: Recycle, volumeBindingMode: Later}
    errors: |
      provisioner: Required value
      reclaimPolicy: Unsupported value: "Recycle": supported values: "Delete", "Retain"
      volumeBindingMode: Unsupported value: "Later": supported values: "Immediate", "WaitForFirstConsumer"
  updates:
  - with: {provisioner: a.b/c, parameters: {a: b}, reclaimPolicy: Retain, volumeBindingMode: WaitForFirstConsumer}
    errors: |
      provisioner: Invalid value: "a.b/c": field is immutable
      parameters: Invalid value: {"a":"b"}: field is immutable
      reclaimPolicy: Invalid value: "Retain": field is immutable
      volumeBindingMode: Invalid value: "WaitForFirstConsumer": field is immutable
- kind: storage.k8s.io/v1 VolumeAttachment
  defaults: []
  invalid:
  - with: {spec: {attacher: null, nodeName: null, source: {persistentVolumeName: null}}}
    errors: |
      spec.attacher: Required value
      spec.nodeName: Invalid value: "": a lowercase RFC 1123 subdomain must consist of...
      spec.source: Required value: must specify exactly one of inlineVolumeSpec and persistentVolumeName
  updates:
  - with: {spec: {nodeName: other}}
    errors: |
      spec: Invalid value: ...
- kind: storage.k8s.io/v1 VolumeAttributesClass
  defaults: []
  invalid:
  - with: {driverName: null, parameters: null}
    errors: |
      driverName: Required value
      parameters: Required value: must contain at least one key/value pair
  updates:
  - with: {driverName: other.example.com, parameters: {iops: "200"}}
    errors: |
      driverName: Forbidden: updates to driverName are forbidden.
      parameters: Forbidden: updates to parameters are forbidden.
- kind: resource.k8s.io/v1 DeviceClass
  defaults: []
  invalid:
  - with: {spec: {selectors: [{}]}}
    errors: |
      spec.selectors[0].cel: Required value
  - with: {spec: {extendedResourceName: plain}}
    errors: |
      spec.extendedResourceName: Invalid value: "plain": must be a valid extended resource name
  updates: []
- kind: resource.k8s.io/v1 DeviceTaintRule
  defaults: []
  invalid:
  - with: {spec: {deviceSelector: {driver: ""}, taint: {effect: null}}}
    errors: |
      spec.deviceSelector.driver: Required value
      spec.taint.effect: Required value
  updates: []
- kind: resource.k8s.io/v1 ResourceClaim
  defaults:
  - given: {spec: {devices: {requests: [{exactly: {}}, {firstAvailable: [{allocationMode: All, tolerations: [{}]}]}]}}}
    becomes:
      spec:
        devices:
          requests:
          - exactly: {allocationMode: ExactCount, count: 1}
          - firstAvailable: [{allocationMode: All, tolerations: [{operator: Equal}]}]
  invalid:
  - with:
      spec:
        devices:
          requests:
          - {name: gpu, exactly: {deviceClassName: ""}}
          - {name: gpu, exactly: {deviceClassName: a.b, allocationMode: All, count: 2}}
          - {name: none}
    errors: |
      spec.devices.requests[0].exactly.deviceClassName: Required value
      spec.devices.requests[1]: Duplicate value: "gpu"
      spec.devices.requests[1].exactly.count: Invalid value: 2: must not be specified when allocationMode is 'All'
      spec.devices.requests[2]: Required value: exactly one of `exactly` or `firstAvailable` is required
  updates:
  - with: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: c.d}}]}}}
    errors: |
      spec: Invalid value: ...
- kind: resource.k8s.io/v1 ResourceClaimTemplate
  defaults:
  - given: {spec: {spec: {devices: {requests: [{exactly: {}}]}}}}
    becomes: {spec: {spec: {devices: {requests: [{exactly: {allocationMode: ExactCount, count: 1}}]}}}}
  invalid:
  - with: {spec: {spec: {devices: {requests: [{name: gpu}]}}}}
    errors: |
      spec.spec.devices.requests[0]: Required value: exactly one of `exactly` or `firstAvailable` is required
  updates:
  - with: {spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: c.d}}]}}}}
    errors: |
      spec: Invalid value: ...
- kind: resource.k8s.io/v1 ResourceSlice
  defaults: []
  invalid:
  - with: {spec: {nodeName: null, pool: {resourceSliceCount: 0}, devices: [{name: a}, {name: a}]}}
    errors: |
      spec: Required value: exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required
      spec.pool.resourceSliceCount: Invalid value: 0: must be greater than zero
      spec.devices[1]: Duplicate value: "a"
  - with: {spec: {devices: [{name: d, taints: [{key: a}]}]}}
    errors: |
      spec.devices[0].taints[0].effect: Required value
  - with:
      spec:
        devices:
        - name: d
          allowMultipleAllocations: true
          attributes: {firmware: {version: "1.0"}}
          capacity: {rate: {value: "8", requestPolicy: {default: "3", validRange: {min: "2", step: "2"}}}}
          consumesCounters: [{counterSet: gpu}]
          bindingConditions: [Attached]
    errors: |
      spec.devices[0].attributes[firmware].version: Invalid value: "1.0": must be a string compatible with semver.org spec 2.0.0
      spec.devices[0].capacity[rate].requestPolicy.validRange.step: Invalid value: "3": value is not a multiple of a given step (2) from (2)
      spec.devices[0].consumesCounters[0].counters: Required value
      spec.devices[0].bindingFailureConditions: Invalid value: ...
  updates:
  - with: {spec: {driver: other.example.com, nodeName: other, pool: {name: other}}}
    errors: |
      spec.driver: Invalid value: "other.example.com": field is immutable
      spec.nodeName: Invalid value: "other": field is immutable
      spec.pool.name: Invalid value: "other": field is immutable
