name: careless-restore
description: restores on one host, and starts the others with their old data
topology: {masters: 3}
# This is code, because steps cannot replace the cluster.
procedure: careless-restore
