name: scaling
description: Scales a pool down and up, and then down one member at a time.
manifests: [crd.yaml]
steps:
  - apply: pools.yaml
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 4}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 5}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 6}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 5}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 4}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 3}}']
  - xebec: [patch, pool/a, --type=merge, --patch, '{"spec": {"size": 2}}']
  - wait: {until: {condition: {object: pool/a, type: Ready}}, timeout: 20s}
