name: links
description: delays, holds and narrows the links between the masters
topology: {masters: 3}
steps:
  - sleep: 500ms..1s
  - fault: {kind: hold, nodes: [leader], for: 800ms..1.6s}
  - sleep: 500ms..1s
  - fault: {kind: hold, nodes: [leader], for: 3s..5s}
  - sleep: 500ms..1s
  - fault: {kind: thin-link, nodes: [any-master], for: 3s}
  - sleep: 500ms..1s
  - fault: {kind: thin-links, nodes: [any-master], mbit: 4, for: 3s}
  - sleep: 500ms..1s
  - fault: {kind: heavy-tail, nodes: [any-master], for: 10s..15s}
