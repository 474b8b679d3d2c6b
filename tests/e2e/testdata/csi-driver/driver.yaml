# The driver in main.go, with the paths that drivers use for upstream's kubelet. All nodes share $DATA.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: csi-driver}
spec:
  selector: {matchLabels: {app: csi-driver}}
  template:
    metadata: {labels: {app: csi-driver}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: driver
          image: $IMAGE
          command: [/opt/csi-driver, $(NODE_NAME), "$MAX_VOLUMES"]
          env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: programs, mountPath: /opt, readOnly: true}
            - {name: data, mountPath: /data}
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
            - {name: plugins, mountPath: /var/lib/kubelet/plugins, mountPropagation: Bidirectional}
            - {name: registry, mountPath: /var/lib/kubelet/plugins_registry}
      volumes:
        - {name: programs, hostPath: {path: $BIN}}
        - {name: data, hostPath: {path: $DATA, type: DirectoryOrCreate}}
        - {name: pods, hostPath: {path: /var/lib/kubelet/pods, type: Directory}}
        - {name: plugins, hostPath: {path: /var/lib/kubelet/plugins, type: Directory}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
