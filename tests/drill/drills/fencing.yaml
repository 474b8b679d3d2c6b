name: fencing
description: pauses the lease holder while its controllers write
topology: {masters: 3}
# This is code, because steps cannot send writes with the fencing token of a past term.
procedure: fencing
