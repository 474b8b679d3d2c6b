//! The configuration files of the containerd that the kubelet runs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::pause::PAUSE_IMAGE;
use crate::config::{KubeletConfig, ManagedContainerd};

/// Snapshotters and exporters that a node of ours never uses; each costs start time or a warning.
const DISABLED: [&str; 7] = [
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.tracing.processor.v1.otlp",
    "io.containerd.internal.v1.tracing",
    "io.containerd.nri.v1.nri",
];

/// Writes everything that containerd reads at its start and returns the main file's path.
pub(crate) fn write(config: &KubeletConfig, managed: &ManagedContainerd) -> io::Result<PathBuf> {
    let root = config.containerd_root();
    fs::create_dir_all(&root)?;
    fs::create_dir_all(&managed.state_dir)?;
    fs::create_dir_all(config.cni_conf_folder())?;
    for registry in &managed.plain_http_registries {
        let folder = registries_folder(config).join(registry);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("hosts.toml"), hosts_toml(registry))?;
    }
    let path = config_path(config);
    fs::write(&path, config_toml(config, managed))?;
    Ok(path)
}

pub(crate) fn config_path(config: &KubeletConfig) -> PathBuf {
    config.containerd_root().join("config.toml")
}

fn registries_folder(config: &KubeletConfig) -> PathBuf {
    config.containerd_root().join("certs.d")
}

fn hosts_toml(registry: &str) -> String {
    let url = quoted(&format!("http://{registry}"));
    format!("server = {url}\n\n[host.{url}]\n  capabilities = [\"pull\", \"resolve\"]\n")
}

/// Nothing of it lies outside the two folders, so that containerds of several workers share a machine
/// and nothing is left behind.
fn config_toml(config: &KubeletConfig, managed: &ManagedContainerd) -> String {
    let root = config.containerd_root();
    let state = &managed.state_dir;
    let disabled: Vec<String> = DISABLED.iter().map(|plugin| quoted(plugin)).collect();
    format!(
        r#"version = 2
root = {data}
state = {state}
disabled_plugins = [{disabled}]
oom_score = {oom_score}

[grpc]
  address = {socket}

[ttrpc]
  address = {ttrpc}

[debug]
  level = "warn"

[plugins."io.containerd.internal.v1.opt"]
  path = {opt}

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = {pause}
  stream_server_address = "127.0.0.1"
  stream_server_port = "0"
  netns_mounts_under_state_dir = true
  restrict_oom_score_adj = true
  max_container_log_line_size = 16384

  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = {snapshotter}
    default_runtime_name = "runc"

    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"

      [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
        SystemdCgroup = false
        Root = {runc}

  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = {cni_bin}
    conf_dir = {cni_conf}
    max_conf_num = 1

  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = {registries}
"#,
        data = quoted_path(&root.join("data")),
        state = quoted_path(&state.join("state")),
        disabled = disabled.join(", "),
        oom_score = if may_lower_oom_score() { -999 } else { 0 },
        socket = quoted_path(&managed.socket()),
        ttrpc = quoted_path(&state.join("containerd.sock.ttrpc")),
        opt = quoted_path(&root.join("opt")),
        pause = quoted(PAUSE_IMAGE),
        snapshotter = quoted(&managed.snapshotter),
        runc = quoted_path(&state.join("runc")),
        cni_bin = quoted_path(&managed.cni_bin_dir),
        cni_conf = quoted_path(&config.cni_conf_folder()),
        registries = quoted_path(&registries_folder(config)),
    )
}

/// Whether this process may make itself less likely to be killed when memory is short: not every root
/// may (CAP_SYS_RESOURCE, bit 24), and then runc must not try either.
fn may_lower_oom_score() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    bits.is_some_and(|bits| bits & (1 << 24) != 0)
}

fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// A TOML basic string has JSON's escapes.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
