apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.operator.example.com}
spec:
  group: operator.example.com
  names: {kind: Widget, plural: widgets}
  scope: Namespaced
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {caBundle: $CA, service: {namespace: operator, name: webhook, path: /convert}}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, properties: {size: {type: integer}, color: {type: string}}}
            status: {type: object, properties: {observedGeneration: {type: integer}}}
    - name: v1alpha1
      served: true
      storage: false
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec: {type: object, properties: {length: {type: string}, color: {type: string}}}
            status: {type: object, properties: {observedGeneration: {type: integer}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: widgets}
webhooks:
  - name: widgets.operator.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    rules: [{apiGroups: [operator.example.com], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [widgets]}]
    clientConfig:
      caBundle: $CA
      service: {namespace: operator, name: webhook, path: /mutate-operator-example-com-v1-widget}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: operator}
rules:
  - {apiGroups: [operator.example.com], resources: [widgets, widgets/status], verbs: [list, watch, update]}
  - {apiGroups: [""], resources: [configmaps, events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}
subjects: [{kind: ServiceAccount, namespace: operator, name: default}]
---
apiVersion: v1
kind: Secret
metadata: {name: webhook}
type: kubernetes.io/tls
data: {tls.crt: $CA, tls.key: $KEY}
---
apiVersion: v1
kind: Service
metadata: {name: webhook}
spec: {selector: {app: operator}, ports: [{port: 443, targetPort: 9443}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  replicas: 2
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      containers:
        - name: operator
          image: $IMAGE
          command: [/opt/operator]
          readinessProbe: {tcpSocket: {port: 9443}, periodSeconds: 1}
          volumeMounts:
            - {name: program, mountPath: /opt, readOnly: true}
            - {name: certificate, mountPath: /tmp/k8s-webhook-server/serving-certs}
      volumes:
        - {name: program, hostPath: {path: $BIN}}
        - {name: certificate, secret: {secretName: webhook}}
