name: ring
description: leaves each master a different majority
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: ring, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: ring, nodes: [any-master], for: 1.2s..3s}
