name: failover
description: kills, freezes or cuts off the lease holder (--by)
topology: {masters: 3}
by: [kill]
steps:
  - sleep: 500ms..1s
  - fault: {kind: $by, nodes: [leader], for: 1.2s..3s}
