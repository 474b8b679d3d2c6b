# Each provider that `xebec import` supports, for one resource. These keys protect nothing but test data.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers: [{aescbc: {keys: [{name: cbc, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}]
- resources: [configmaps]
  providers: [{secretbox: {keys: [{name: box, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}]
- resources: [gadgets.example.org]
  providers: [{aesgcm: {keys: [{name: gcm, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]
