name: kuberay
description: Creates, replaces, suspends and scales a RayCluster.
topology: {workers: 1}
# From config/crd/bases in KubeRay's module.
manifests: [ray.io_rayclusters.yaml, ray.io_rayjobs.yaml, ray.io_rayservices.yaml]
steps:
  - apply: cluster.yaml
  - xebec: [delete, raycluster/ray]
  - apply: cluster.yaml
  - xebec: [patch, raycluster/ray, --type=merge, --patch, '{"spec": {"suspend": true}}']
  - xebec: [patch, raycluster/ray, --type=merge, --patch, '{"spec": {"suspend": false}}']
  - xebec: [patch, raycluster/ray, --type=json, --patch, '[{"op": "add", "path": "/spec/workerGroupSpecs/0/replicas", "value": 3}]']
  - xebec: [wait, raycluster/ray, "--for=jsonpath={.status.readyWorkerReplicas}=3"]
