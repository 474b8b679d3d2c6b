apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: pools}
spec:
  reinvocationPolicy: Never
  matchConstraints: {resourceRules: [{apiGroups: [$GROUP], apiVersions: [v1], operations: [CREATE], resources: [pools]}]}
  mutations:
    - patchType: ApplyConfiguration
      applyConfiguration: {expression: 'Object{spec: Object.spec{zone: "north"}}'}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: pools}
spec: {policyName: pools}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: pools}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [$GROUP], apiVersions: [v1], operations: [CREATE], resources: [pools]}]}
  validations: [{expression: object.spec.size <= 5, messageExpression: '"size %d is too large".format([object.spec.size])'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: pools}
spec: {policyName: pools, validationActions: [Deny]}
