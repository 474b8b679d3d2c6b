name: pools
description: Creates, scales and replaces pools.
steps:
  - apply: pools.yaml
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 4}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 3}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 2}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 1}}']
  - xebec: [delete, pool/b]
  - apply: again.yaml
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
      subresources: {status: {}}
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
