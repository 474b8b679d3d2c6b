# A node without a kubelet, for each client to drain.
apiVersion: v1
kind: Node
metadata: {name: $NS, labels: {pool: $NS}}
---
apiVersion: v1
kind: Pod
metadata: {name: stray}
spec:
  nodeName: $NS
  terminationGracePeriodSeconds: 0
  volumes: [{name: scratch, emptyDir: {}}]
  containers: [{name: c, image: absent.invalid/c}]
