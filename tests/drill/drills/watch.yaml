name: watch
description: resumes 60 watches across kills and flapping links
topology: {masters: 3, watches: 60}
steps:
  - sleep: 500ms..1s
  - fault: {kind: flapping, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: kill, nodes: [any-master], for: 1.2s..3s}
  - sleep: 500ms..1s
  - fault: {kind: cut, nodes: [any-master], for: 1.2s..3s}
