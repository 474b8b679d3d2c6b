name: disk
description: slows down, fills, fails and corrupts a master's disk
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: slow-disk, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: full-disk, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: disk-error, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: corrupt, nodes: [any-master], for: 1.2s..3s}
