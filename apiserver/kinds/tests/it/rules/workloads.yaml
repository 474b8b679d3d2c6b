# The format is documented in ../rules.rs.
- kind: apps/v1 ControllerRevision
  defaults: []
  invalid:
  - with: {revision: -1, data: null}
    errors: |
      revision: Invalid value: -1: must be greater than or equal to 0
      data: Required value: data is mandatory
  - with: {data: 5}
    errors: |
      data: Required value: data must be a valid JSON object
  updates:
  - with: {data: {spec: {a: b}}}
    errors: |
      data: Invalid value: {"spec":{"a":"b"}}: field is immutable
- kind: apps/v1 DaemonSet
  defaults:
  - given: {spec: {}}
    becomes:
      metadata: {annotations: {deprecated.daemonset.template.generation: "1"}}
      spec:
        revisionHistoryLimit: 10
        template: &template
          spec:
            dnsPolicy: ClusterFirst
            restartPolicy: Always
            schedulerName: default-scheduler
            securityContext: {}
            terminationGracePeriodSeconds: 30
        updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  invalid:
  - with: {spec: {selector: null}}
    errors: |
      spec.template.metadata.labels: Invalid value: {"app":"web"}: `selector` does not match template `labels`
  - with: {spec: {updateStrategy: {rollingUpdate: {maxUnavailable: 0}}}}
    errors: |
      spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0
  updates:
  - with: &other {spec: {selector: {matchLabels: {app: other}}, template: {metadata: {labels: {app: other}}}}}
    errors: |
      spec.selector: Invalid value: {"matchLabels":{"app":"other"}}: field is immutable
- kind: apps/v1 Deployment
  defaults:
  - given: {spec: {}}
    becomes:
      spec:
        progressDeadlineSeconds: 600
        replicas: 1
        revisionHistoryLimit: 10
        strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 25%}}
        template: *template
  invalid:
  - with: {spec: {selector: null, strategy: {type: Sometimes}}}
    errors: |
      spec.selector: Required value
      spec.template.metadata.labels: Invalid value: {"app":"web"}: `selector` does not match template `labels`
      spec.strategy: Unsupported value: ...
  updates:
  - with: *other
    errors: |
      spec.selector: Invalid value: ...
- kind: apps/v1 ReplicaSet
  defaults:
  - given: {spec: {}}
    becomes: {spec: {replicas: 1, template: *template}}
  invalid:
  - with: {spec: {selector: {matchLabels: null}}}
    errors: |
      spec.selector: Invalid value: {}: empty selector is invalid for deployment
  updates:
  - with: *other
    errors: |
      spec.selector: Invalid value: ...
- kind: apps/v1 StatefulSet
  defaults:
  - given: {spec: {}}
    becomes:
      spec:
        persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
        podManagementPolicy: OrderedReady
        replicas: 1
        revisionHistoryLimit: 10
        template: *template
        updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1, partition: 0}}
  invalid:
  - with: {spec: {podManagementPolicy: Random, volumeClaimTemplates: [{metadata: {name: data}, spec: {}}]}}
    errors: |
      spec.podManagementPolicy: Invalid value: "Random": must be 'OrderedReady' or 'Parallel'
      spec.volumeClaimTemplates[0].spec.accessModes: Required value: at least 1 access mode is required
      spec.volumeClaimTemplates[0].spec.resources[storage]: Required value
  updates:
  - with: {spec: {serviceName: other}}
    errors: |
      spec.serviceName: Invalid value: "other": field is immutable
- kind: autoscaling/v2 HorizontalPodAutoscaler
  defaults:
  - given: {spec: {behavior: {scaleDown: {selectPolicy: Min}}}}
    becomes:
      spec:
        behavior:
          scaleDown: {selectPolicy: Min, policies: [{type: Percent, value: 100, periodSeconds: 15}]}
          scaleUp:
            policies: [{type: Pods, value: 4, periodSeconds: 15}, {type: Percent, value: 100, periodSeconds: 15}]
            selectPolicy: Max
            stabilizationWindowSeconds: 0
        metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}]
        minReplicas: 1
  invalid:
  - with: {spec: {maxReplicas: 0, scaleTargetRef: {kind: null}}}
    errors: |
      spec.maxReplicas: Required value: must be set and greater than 0
      spec.maxReplicas: Invalid value: 0: must be greater than or equal to `minReplicas`
      spec.scaleTargetRef.kind: Required value
  - with: {spec: {minReplicas: 0}}
    errors: |
      spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas
  - with: {spec: {metrics: [{type: Resource, pods: {metric: {name: m}, target: {type: Value, value: "1"}}}]}}
    errors: |
      spec.metrics[0].pods.target.averageValue: Required value: must specify a positive target averageValue
      spec.metrics[0].resource: Required value: must populate information for the given metric source
  - with:
      spec:
        metrics:
        - {type: Resource, resource: {name: cpu, target: {type: Utilization}}}
        - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 0, averageValue: "1"}}}
        behavior:
          scaleDown: {}
          scaleUp:
            policies: [{type: pods, value: 0, periodSeconds: 1801}]
            selectPolicy: Most
            stabilizationWindowSeconds: 3601
    errors: |
      spec.metrics[0].resource.target.averageUtilization: Required value: must set either a target raw value or a target utilization
      spec.metrics[1].resource.target.averageValue: Forbidden: may not set both a target raw value and a target utilization
      spec.metrics[1].resource.target.averageUtilization: Invalid value: 0: must be greater than 0
      spec.behavior.scaleUp.stabilizationWindowSeconds: Invalid value: 3601: must be less than or equal to 3600
      spec.behavior.scaleUp.selectPolicy: Unsupported value: "Most": supported values: "Disabled", "Max", "Min"
      spec.behavior.scaleUp.policies[0].type: Unsupported value: "pods": supported values: "Percent", "Pods"
      spec.behavior.scaleUp.policies[0].value: Invalid value: 0: must be greater than zero
      spec.behavior.scaleUp.policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800
  updates: []
- kind: autoscaling/v1 HorizontalPodAutoscaler
  defaults:
  - given: {spec: {}}
    becomes: {spec: {minReplicas: 1, targetCPUUtilizationPercentage: 80}}
  invalid:
  - with: {spec: {maxReplicas: 1}}
    errors: |
      spec.maxReplicas: Invalid value: 1: must be greater than or equal to `minReplicas`
  updates: []
- kind: batch/v1 CronJob
  defaults:
  - given: {spec: {jobTemplate: {spec: {}}}}
    becomes:
      spec:
        concurrencyPolicy: Allow
        failedJobsHistoryLimit: 1
        jobTemplate: {spec: {template: *template}}
        successfulJobsHistoryLimit: 3
        suspend: false
  invalid:
  - with: {spec: {schedule: null, concurrencyPolicy: Sometimes}}
    errors: |
      spec.schedule: Required value
      spec.concurrencyPolicy: Unsupported value: "Sometimes": supported values: "Allow", "Forbid", "Replace"
  updates: []
- kind: batch/v1 Job
  defaults:
  - given: {spec: {template: {metadata: {labels: {a: b}}}}}
    becomes:
      metadata: {labels: {a: b}}
      spec:
        backoffLimit: 6
        completionMode: NonIndexed
        completions: 1
        manualSelector: false
        parallelism: 1
        podReplacementPolicy: TerminatingOrFailed
        suspend: false
        template:
          metadata: {labels: {a: b}}
          spec:
            dnsPolicy: ClusterFirst
            restartPolicy: Always
            schedulerName: default-scheduler
            securityContext: {}
            terminationGracePeriodSeconds: 30
  invalid:
  - with: {spec: {parallelism: -1, template: {spec: {restartPolicy: null}}}}
    errors: |
      spec.parallelism: Invalid value: -1: must be greater than or equal to 0
      spec.template.spec.restartPolicy: Required value: valid values: "OnFailure", "Never"
  - with: {spec: {selector: {matchLabels: {a: b}}}}
    errors: |
      spec.selector: Invalid value...
      spec.template.metadata.labels: Invalid value...
  updates:
  - with: {spec: {completions: 4, template: {spec: {restartPolicy: OnFailure}}}}
    errors: |
      spec.completions: Invalid value: 4: field is immutable
      spec.template: Invalid value: ...
- kind: policy/v1 PodDisruptionBudget
  defaults: []
  invalid:
  - with: {spec: {minAvailable: 150%, unhealthyPodEvictionPolicy: Never}}
    errors: |
      spec.minAvailable: Invalid value: "150%": must not be greater than 100%
      spec.unhealthyPodEvictionPolicy: Unsupported value: "Never": supported values: "AlwaysAllow", "IfHealthyBudget"
  - with: {spec: {minAvailable: half, maxUnavailable: -1, selector: {matchLabels: {app: a b}}}}
    errors: |
      spec: Invalid value: ...
      spec.minAvailable: Invalid value: "half": a valid percent string must be a numeric string followed by an ending '%'...
      spec.maxUnavailable: Invalid value: -1: must be greater than or equal to 0
      spec.selector.matchLabels: Invalid value: "a b": a valid label must be an empty string or consist of alphanumeric characters...
  updates: []
- kind: scheduling.k8s.io/v1 PriorityClass
  defaults:
  - given: {value: 1}
    becomes: {value: 1, preemptionPolicy: PreemptLowerPriority}
  invalid:
  - with: {value: 2000000000, preemptionPolicy: Sometimes}
    errors: |
      value: Forbidden: maximum allowed value of a user defined priority is 1000000000
      preemptionPolicy: Unsupported value: "Sometimes": supported values: "PreemptLowerPriority", "Never"
  updates:
  - with: {value: 5, preemptionPolicy: Never}
    errors: |
      value: Forbidden: may not be changed in an update.
      preemptionPolicy: Invalid value: "Never": field is immutable
- kind: node.k8s.io/v1 RuntimeClass
  defaults: []
  invalid:
  - with: {handler: null, overhead: {podFixed: {disk: "1"}}, scheduling: {tolerations: [{operator: Equal}]}}
    errors: |
      handler: Required value
      overhead.limits[disk]: Invalid value: "disk": must be a standard resource type or fully qualified
      overhead.limits[disk]: Invalid value: "disk": must be a standard resource for containers
      scheduling.tolerations[0].operator: Invalid value: "Equal": operator must be Exists when `key` is empty...
  - with: {scheduling: {tolerations: [{key: a, operator: Exists}, {key: a, operator: Exists}]}}
    errors: |
      scheduling.tolerations[1]: Duplicate value...
  updates:
  - with: {handler: runsc}
    errors: |
      handler: Invalid value: "runsc": field is immutable
