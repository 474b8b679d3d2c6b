# A Service whose pod relays connections to a server in the test process.
apiVersion: v1
kind: Service
metadata: {name: backend}
spec: {selector: {app: backend}, ports: [{port: 443, targetPort: 8443}]}
---
apiVersion: v1
kind: Pod
metadata: {name: backend, labels: {app: backend}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: relay
      image: $IMAGE
      command: [nc, -ll, -p, "8443", -e, nc, $HOST, "$PORT"]
      readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 1}
