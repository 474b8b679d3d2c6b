name: pools
description: Creates, scales and replaces pools.
manifests: [crd.yaml]
steps:
  - apply: pools.yaml
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 4}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 3}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 2}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 1}}']
  - xebec: [delete, pool/b]
  - apply: again.yaml
  - wait: {until: {condition: {object: pool/a, type: Ready}}, timeout: 20s}
