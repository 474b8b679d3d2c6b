namePrefix: staging-
configMapGenerator:
- name: flags
  literals: [a=b]
