apiVersion: example.com/v1
kind: Pool
metadata: {name: a}
spec: {size: 2}
---
apiVersion: example.com/v1
kind: Pool
metadata: {name: b}
spec: {size: 1}
