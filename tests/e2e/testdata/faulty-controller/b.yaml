apiVersion: example.com/v1
kind: Pool
metadata: {name: b}
spec: {size: 1}
