name: rolling-restart
description: restarts each master in turn
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: restart, nodes: [each-master], for: 1.2s..3s}
