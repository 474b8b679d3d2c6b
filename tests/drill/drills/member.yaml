name: member
description: wipes each master in turn, which rejoins as a new member
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: member, nodes: [each-master], for: 1.2s..3s}
