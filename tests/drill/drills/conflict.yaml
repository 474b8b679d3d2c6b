name: conflict
description: races 64 writers for one resourceVersion at all masters
topology: {masters: 3}
# This is code, because steps cannot race with each other.
procedure: conflict
