apiVersion: example.com/v1
kind: Pool
metadata: {name: a}
spec: {size: 4}
