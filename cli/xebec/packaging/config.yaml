# Settings of `xebec master`, `xebec worker` and `xebec store`. Each key is a flag of one of them, without its dashes.
# The command line and XEBEC_* environment variables take precedence.

# On the first master:
#new-cluster: true
#vip: 10.0.0.100

# On the other masters and on workers, from `xebec token create [--master] --print-join-command`:
#server: https://10.0.0.1:6443
#token: xebec1.…

# To run pods on a master:
#node: true
#node-taint: none
