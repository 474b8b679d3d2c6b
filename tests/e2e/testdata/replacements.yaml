# Replacements for the built-in network, scheduler, proxy and DNS, in kube-system.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: replacements}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, namespace: kube-system, name: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: kube-scheduler}
spec:
  nodeName: worker-1
  hostNetwork: true
  containers:
    - name: c
      image: $IMAGE
      command: [/opt/kube-scheduler]
      env: [{name: KUBERNETES_SERVICE_HOST, value: $MASTER}, {name: KUBERNETES_SERVICE_PORT, value: "6443"}]
      volumeMounts: $MOUNTS
  volumes: $VOLUMES
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cni}
spec:
  selector: {matchLabels: {k8s-app: cni}}
  template:
    metadata: {labels: {k8s-app: cni}}
    spec:
      hostNetwork: true
      tolerations: [{operator: Exists}]
      containers:
        - name: c
          image: $IMAGE
          command: [sh, -c, 'echo "${CONFIG}" >/net.d/.new && mv /net.d/.new /net.d/20-ptp.conflist && sleep 3600']
          env:
            - name: CONFIG
              value: >-
                {"cniVersion": "0.4.0", "name": "ptp", "plugins": [{"type": "ptp", "ipam": {"type": "host-local",
                "dataDir": "$WORKER/ipam", "subnet": "$CIDR", "routes": [{"dst": "0.0.0.0/0"}]}}]}
          volumeMounts: [{name: conf, mountPath: /net.d}]
      volumes: [{name: conf, hostPath: {path: $WORKER/cni/net.d}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-proxy}
spec:
  selector: {matchLabels: {k8s-app: kube-proxy}}
  template:
    metadata: {labels: {k8s-app: kube-proxy}}
    spec:
      hostNetwork: true
      containers:
        - name: c
          image: $IMAGE
          command: [/opt/kube-proxy, --proxy-mode=nftables, --conntrack-max-per-core=0, --hostname-override=worker-1]
          env:
            - {name: KUBERNETES_SERVICE_HOST, value: $MASTER}
            - {name: KUBERNETES_SERVICE_PORT, value: "6443"}
            - {name: PATH, value: "/usr/sbin:/bin"}
          securityContext: {privileged: true}
          volumeMounts: $MOUNTS
      volumes: $VOLUMES
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns}
data:
  Corefile: |
    .:53 {
      kubernetes cluster.local
    }
---
apiVersion: v1
kind: Pod
metadata: {name: coredns, labels: {k8s-app: kube-dns}}
spec:
  dnsPolicy: Default
  containers:
    - name: c
      image: $IMAGE
      command: [/opt/coredns, -conf, /config/Corefile]
      volumeMounts: $MOUNTS
  volumes: $VOLUMES
