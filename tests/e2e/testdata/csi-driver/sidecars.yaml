# Upstream's provisioner and resizer for the driver, in kube-system.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: add-ons}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, namespace: kube-system, name: default}]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: directories.example.com}
spec: {attachRequired: false, storageCapacity: true}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: csi-provisioner}
spec:
  selector: {matchLabels: {app: csi-provisioner}}
  template:
    metadata: {labels: {app: csi-provisioner}}
    spec:
      containers:
        - name: c
          image: $IMAGE
          command: [/opt/csi-provisioner, --csi-address=/csi/csi.sock, --node-deployment, --strict-topology, --enable-capacity, --capacity-ownerref-level=0]
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, value: kube-system}
          volumeMounts: [{name: programs, mountPath: /opt}, {name: socket, mountPath: /csi}]
      volumes:
        - {name: programs, hostPath: {path: $BIN}}
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/directories.example.com}}
---
apiVersion: v1
kind: Pod
metadata: {name: csi-resizer}
spec:
  nodeName: far
  containers:
    - name: c
      image: $IMAGE
      command: [/opt/csi-resizer, --csi-address=/csi/csi.sock]
      volumeMounts: [{name: programs, mountPath: /opt}, {name: socket, mountPath: /csi}]
  volumes:
    - {name: programs, hostPath: {path: $BIN}}
    - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/directories.example.com}}
