name: restore
description: takes a backup under load and restores it
topology: {masters: 3}
# This is code, because steps cannot replace the cluster.
procedure: restore
