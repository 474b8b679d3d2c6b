# What all trials share: the hosts' network and files, the guides, and a workload. A trial runs in a sandbox, as the
# operator's own machine, and defines `on HOST COMMAND`, which runs a shell command there as root.
set -euo pipefail
shopt -s inherit_errexit
repository=$(realpath "$(dirname "$0")/../../..")
unset {http,https,no}_proxy {HTTP,HTTPS,NO}_PROXY
export KUBECONFIG=$WORK/admin.kubeconfig

# The addresses are those of docs/guide/multi-host.md.
declare -A address=([a]=10.0.0.1 [b]=10.0.0.2 [c]=10.0.0.3)
gateway=10.0.0.254 image=registry.test/busybox:1

# Results go to the caller, and everything else to the log.
exec 3>&1 >>"$WORK/log" 2>&1
note() { echo "[$(date +%T)] $*"; echo "  $*" >&3; }
fail() { note "FAILED: $*; see $WORK/log"; exit 1; }
set -o errtrace
trap '[ $BASH_SUBSHELL != 0 ] || note "FAILED: ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND; see $WORK/log"' ERR

k() { "$KUBECTL" --cache-dir "$WORK/cache" --request-timeout 60s "$@"; }

within() { # SECONDS COMMAND...
  local deadline=$((SECONDS + $1))
  shift
  until "$@" >"$WORK/attempt" 2>&1; do
    [ $SECONDS -lt $deadline ] || { cat "$WORK/attempt"; fail "timed out: $*"; }
    sleep "${poll_seconds:-1}"
  done
}

# Fails unless a guide contains the text, so that the guides and the trials cannot drift apart.
documented() { # GUIDE TEXT
  grep -qF -- "$2" "$repository/docs/guide/$1.md" || fail "docs/guide/$1.md does not say: $2"
}

follow() { # GUIDE HOST COMMAND
  documented "$1" "$3"
  echo "[$(date +%T)] $2# $3" >&2
  on "$2" "$3"
}

start_network() {
  ip link add lan type bridge
  ip address add $gateway/24 dev lan
  ip link set lan up
  "$repository/tests/e2e/scripts/registry" start "$WORK/registry" $gateway:5000
}

# Writes the files of a host on which Xebec is not installed yet.
make_root() { # HOST
  local root=$WORK/$1
  # How full the caller's disk is must not decide whether pods are evicted.
  mkdir "$root"
  mount -t tmpfs -o size=4g,mode=755 root "$root"
  cp -a "$DEBIAN/." "$root"
  echo "$1" >"$root/etc/hostname"
  printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$1" >"$root/etc/hosts"
  echo "nameserver $gateway" >"$root/etc/resolv.conf"
  printf '[Match]\nName=host0 eth0\n[Network]\nAddress=%s/24\nGateway=%s\nLinkLocalAddressing=no\n' \
    "${address[$1]}" $gateway >"$root/etc/systemd/network/10-lan.network"
  # Nobody is there to answer apt. dpkg's questions about configuration files still fail.
  echo 'APT::Get::Assume-Yes "true"; Dpkg::Use-Pty "false";' >"$root/etc/apt/apt.conf.d/unattended"
}

registries() {
  echo "mirrors: {registry.test: {endpoint: ['http://$gateway:5000']}}"
}

is_healthy() { # HOST
  on "$1" 'xebec status'
}

# Runs a web server on every node, behind a Service with a NodePort. As process 1, it ignores SIGTERM.
start_web() {
  k apply -f - <<END
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: "$image", command: [httpd, -f, -h, /var/www]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
END
}

# Succeeds if each host's web pod reaches all of them and the Service, and if each host serves the NodePort.
is_connected() { # HOST...
  local host pod addresses
  addresses=$(k get pods -l app=web -o 'jsonpath={.items[*].status.podIP}') || return
  [ "$(wc -w <<<"$addresses")" = $# ] || { echo "the web pods have the addresses: $addresses"; return 1; }
  for host in "$@"; do
    pod=$(k get pods -l app=web --field-selector "spec.nodeName=$host" -o name) || return
    k exec "$pod" -- sh -ec "for to in $addresses web; do echo $host to \$to; timeout 5 wget -qO- http://\$to; done" || return
    curl -fsS --max-time 5 "http://${address[$host]}:30080" || return
  done
}

containers() {
  k get pods -o 'jsonpath={range .items[*]}{.metadata.name} {.status.containerStatuses[*].containerID}{"\n"}{end}'
}
