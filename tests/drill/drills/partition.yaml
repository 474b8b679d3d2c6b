name: partition
description: applies and heals random partitions
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: partition, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: majority, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: partition, nodes: [any-master], for: 1.2s..3s}
