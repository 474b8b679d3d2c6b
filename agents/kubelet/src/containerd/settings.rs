//! Generates `config.toml` and the registry `hosts.toml` files of the managed containerd.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::config::{KubeletConfig, ManagedContainerd};
use crate::containerd::pause::PAUSE_IMAGE;

/// Unused plugins, each of which would slow down startup or log a warning.
const DISABLED: [&str; 7] = [
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.tracing.processor.v1.otlp",
    "io.containerd.internal.v1.tracing",
    "io.containerd.nri.v1.nri",
];

/// Writes all configuration files and returns the path of `config.toml`.
pub(crate) fn write(config: &KubeletConfig, managed: &ManagedContainerd) -> io::Result<PathBuf> {
    let root = config.containerd_root();
    fs::create_dir_all(&root)?;
    fs::create_dir_all(&managed.state_dir)?;
    fs::create_dir_all(config.cni_conf_dir())?;
    for registry in &managed.plain_http_registries {
        let dir = registries_dir(config).join(registry);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("hosts.toml"), hosts_toml(registry))?;
    }
    let path = config_path(config);
    fs::write(&path, config_toml(config, managed))?;
    Ok(path)
}

pub(crate) fn config_path(config: &KubeletConfig) -> PathBuf {
    config.containerd_root().join("config.toml")
}

fn registries_dir(config: &KubeletConfig) -> PathBuf {
    config.containerd_root().join("certs.d")
}

fn hosts_toml(registry: &str) -> String {
    let url = quoted(&format!("http://{registry}"));
    format!("server = {url}\n\n[host.{url}]\n  capabilities = [\"pull\", \"resolve\"]\n")
}

/// Renders `config.toml`. All paths are under the root and state directories, so that several workers can
/// share a host and teardown is complete.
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
        cni_conf = quoted_path(&config.cni_conf_dir()),
        registries = quoted_path(&registries_dir(config)),
    )
}

/// Returns whether this process may lower its OOM score, which requires CAP_SYS_RESOURCE (bit 24). Root does
/// not always have that capability, and runc must not try without it.
fn may_lower_oom_score() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|text| u64::from_str_radix(text.trim(), 16).ok());
    bits.is_some_and(|bits| bits & (1 << 24) != 0)
}

fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// Quotes a TOML basic string, which uses the same escapes as JSON.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
