apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik-crds}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik-ingress-controller}
subjects: [{kind: ServiceAccount, namespace: traefik, name: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik-gateway}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gateway-role}
subjects: [{kind: ServiceAccount, namespace: traefik, name: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: traefik}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: traefik
      image: $IMAGE
      command:
        - /opt/traefik
        - --entryPoints.web.address=:8000
        - --providers.kubernetesCRD
        - --providers.kubernetesGateway
        - --global.checkNewVersion=false
      # The program needs the host's dynamic loader.
      volumeMounts:
        - {name: program, mountPath: /opt, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: lib64, mountPath: /lib64, readOnly: true}
  volumes:
    - {name: program, hostPath: {path: $BIN}}
    - {name: lib, hostPath: {path: /usr/lib}}
    - {name: lib64, hostPath: {path: /usr/lib64}}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: strip}
spec: {stripPrefix: {prefixes: [/crd]}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: one}
spec:
  routes: [{match: "PathPrefix(`/crd`)", middlewares: [{name: strip}], services: [{name: one, port: 8080}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: traefik, listeners: [{name: web, protocol: HTTP, port: 8000}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: two}
spec:
  parentRefs: [{name: web}]
  rules:
    - matches: [{path: {value: /gateway}}]
      filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
      backendRefs: [{name: two, port: 8080}]
