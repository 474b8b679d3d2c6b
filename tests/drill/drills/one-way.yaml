name: one-way
description: drops traffic in one direction
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: one-way, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: one-way, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: one-way, nodes: [any-master], for: 1.2s..3s}
