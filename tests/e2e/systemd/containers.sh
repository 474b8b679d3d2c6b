# The hosts a, b and c as systemd-nspawn containers. They share the kernel, and so its version of cgroups.
. "$(dirname "$0")/common.sh"
hosts=(a b c)
declare -A supervisor

# Prints the directory of a process's cgroup in every hierarchy.
cgroups_of() { # PID
  local controllers path hierarchy
  while IFS=: read -r _ controllers path; do
    hierarchy=/sys/fs/cgroup/${controllers#name=}
    [ -n "$controllers" ] || [ ! -d /sys/fs/cgroup/unified ] || hierarchy=/sys/fs/cgroup/unified
    [ ! -d "$hierarchy$path" ] || echo "$hierarchy$path"
  done <"/proc/$1/cgroup"
}

# Each host gets cgroups below those of this process, and sees them as the roots.
cgroup_name=xebec-systemd-$(cut -c 1-8 /proc/sys/kernel/random/uuid)
mapfile -t cgroup_parents < <(cgroups_of $$)

enter_cgroups() { # HOST
  local parent group file
  for parent in "${cgroup_parents[@]}"; do
    group=$parent/$cgroup_name-$1
    mkdir -p "$group"
    for file in cpuset.cpus cpuset.mems; do
      [ ! -e "$group/$file" ] || cat "$parent/$file" >"$group/$file"
    done
    echo $BASHPID >"$group/cgroup.procs"
  done
}

remove_cgroups() { # HOST
  local parent
  for parent in "${cgroup_parents[@]}"; do
    [ ! -d "$parent/$cgroup_name-$1" ] || find "$parent/$cgroup_name-$1" -depth -type d -delete || return
  done
}

init_pid() { # HOST
  pgrep --parent "${supervisor[$1]}" --exact systemd
}

# The command gets a scope of its own, as a login does.
on() ( # HOST COMMAND
  init=$(init_pid "$1") || exit
  for group in $(cgroups_of "$init"); do echo $BASHPID >"$group/cgroup.procs"; done
  nsenter --target "$init" --all env -i HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin \
    DEBIAN_FRONTEND=noninteractive systemd-run --quiet --scope bash -ec "cd; $2" </dev/null 3>&-
)

has_booted() { # HOST
  [[ $(on "$1" 'systemctl is-system-running') =~ running|degraded ]]
}

power_on() { # HOST
  # nspawn mounts the controllers of cgroup v1 read-only. runc needs the system calls, and containerd the capability.
  (
    enter_cgroups "$1"
    exec systemd-nspawn --quiet --register no --keep-unit --console pipe --directory "$WORK/$1" --machine "$1" \
      --network-bridge lan --resolv-conf off --link-journal no --system-call-filter '@keyring bpf' \
      --capability CAP_IPC_LOCK --rlimit "RLIMIT_NOFILE=1024:$(ulimit -Hn)" sh -c '
        for hierarchy in /sys/fs/cgroup/*/; do mount -o remount,bind,rw "$hierarchy" 2>/dev/null; done
        exec /sbin/init'
  ) </dev/null >>"$WORK/$1.console" 2>&1 3>&- &
  supervisor[$1]=$!
}

await_power_off() { # HOST
  wait "${supervisor[$1]}" || true
  unset "supervisor[$1]"
  within 30 remove_cgroups "$1"
}

start_hosts() {
  local host
  trap stop_hosts EXIT
  trap 'exit 130' INT TERM
  start_network
  for host in "${hosts[@]}"; do
    make_root "$host"
    power_on "$host"
  done
  for host in "${hosts[@]}"; do
    within 120 has_booted "$host"
  done
}

stop_hosts() {
  local host
  for host in "${!supervisor[@]}"; do
    on "$host" 'journalctl -o short-precise' >"$WORK/$host.journal" || true
    kill -KILL "$(init_pid "$host")" || true
  done
  for host in "${!supervisor[@]}"; do
    await_power_off "$host"
  done
}

# Puts a .deb into root's home, in place of any other.
download() { # HOST PACKAGE
  rm -f "$WORK/$1"/root/xebec_*.deb
  cp "$2" "$WORK/$1/root/"
}

add_registry() { # HOST
  documented runtimes-and-images /etc/xebec/registries.yaml
  registries >"$WORK/$1/etc/xebec/registries.yaml"
}
