name: clock
description: steps a master's wall clock back and forth by minutes
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: clock, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: clock, nodes: [any-master], for: 1.2s..3s}
