apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: pools}
webhooks:
  - name: mutate.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 30
    rules: [{apiGroups: [$GROUP], apiVersions: [v1], operations: [CREATE], resources: [pools]}]
    clientConfig: {caBundle: $CA, service: {namespace: webhooks, name: backend, path: /mutate}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: pools}
webhooks:
  - name: validate.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 30
    rules: [{apiGroups: [$GROUP], apiVersions: [v1], operations: [CREATE], resources: [pools]}]
    matchConditions: [{name: large, expression: object.spec.size > 5}]
    clientConfig: {caBundle: $CA, service: {namespace: webhooks, name: backend, path: /deny}}
