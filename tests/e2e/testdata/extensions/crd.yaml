apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pools.$GROUP}
spec:
  group: $GROUP
  names: {kind: Pool, plural: pools}
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                size: {type: integer, default: 1}
                zone:
                  type: string
                  x-kubernetes-validations: [{rule: self == oldSelf, message: zone is immutable}]
            status: {type: object, properties: {size: {type: integer}, selector: {type: string}}}
