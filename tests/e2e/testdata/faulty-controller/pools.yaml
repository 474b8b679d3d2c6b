name: pools
description: Creates, scales and replaces pools.
steps:
  - apply: a.yaml
  - xebec: [scale, pool/a, --replicas=3]
  - xebec: [scale, pool/a, --replicas=4]
  - apply: b.yaml
  - xebec: [delete, pool/b]
  - apply: b.yaml
  - xebec: [scale, pool/a, --replicas=3]
  - xebec: [scale, pool/a, --replicas=2]
  - xebec: [scale, pool/a, --replicas=1]
  - xebec: [scale, pool/a, --replicas=2]
  - wait: {until: {condition: {object: pool/a, type: Ready}}, timeout: 20s}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pools.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Pool, plural: pools}
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
