apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: ray}
spec:
  headGroupSpec:
    template:
      spec:
        containers: [{name: ray, image: xebec.invalid/ray:1}]
  workerGroupSpecs:
    - groupName: small
      replicas: 2
      maxReplicas: 4
      template:
        spec:
          containers: [{name: ray, image: xebec.invalid/ray:1}]
