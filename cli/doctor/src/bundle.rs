//! The support bundle: a gzipped tar archive of text files that describe a host and its cluster.
//!
//! It is built from a list of what to include, never by copying a directory. Keys, kubeconfigs, the store, the
//! environment, audit logs, pods and their logs are not on that list.

mod settings;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};
use cluster::clients::admin::Masters;
use cluster::process::current_thread_runtime;
use cluster::{files, status};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::Method;
use network::Namespace;
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use problem_detector::{Config, program};
use serde_json::{Value, json};

use crate::{Installation, Report};

/// Of each file and output, only the end is kept.
const FILE_BYTES_MAX: usize = 4 << 20;
const HOST_FILES: [&str; 8] = [
    "/etc/os-release",
    "/etc/resolv.conf",
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/modules",
    "/proc/cgroups",
    "/sys/fs/cgroup/cgroup.controllers",
];
/// The name of each file, and the command line whose output it holds.
const HOST_COMMANDS: [(&str, &str); 8] = [
    ("disk-space", "df -hTl"),
    ("inodes", "df -il"),
    ("time", "timedatectl"),
    ("containerd", "containerd --version"),
    ("runc", "runc --version"),
    ("kernel.log", "dmesg --level=err,warn"),
    ("master.log", "journalctl --no-pager -o short-iso -n 10000 -u xebec-master"),
    ("worker.log", "journalctl --no-pager -o short-iso -n 10000 -u xebec-worker"),
];
/// The same for each network namespace.
const NETWORK_COMMANDS: [(&str, &str); 6] = [
    ("addresses", "ip -details address"),
    ("routes", "ip route show table all"),
    ("listeners", "ss -lntup"),
    ("nftables", "nft list ruleset"),
    ("iptables", "iptables -S"),
    (
        "sysctl",
        "sysctl -e net.ipv4.ip_forward net.bridge.bridge-nf-call-iptables net.netfilter.nf_conntrack_count",
    ),
];

/// The files of a bundle that is being collected.
#[derive(Debug)]
pub struct Bundle {
    /// Each name with its text, which is already redacted.
    files: Vec<(String, String)>,
}

impl Bundle {
    /// Starts a bundle with the findings of `report`.
    pub fn new(report: &Report) -> Bundle {
        let mut bundle = Bundle { files: Vec::new() };
        bundle.add("version".to_owned(), env!("CARGO_PKG_VERSION"));
        bundle.add("doctor.txt".to_owned(), &report.to_string());
        bundle
    }

    /// Adds this host's state, its logs, and its settings from the file `settings`. What cannot be read is left out. It
    /// must not be called within a runtime.
    pub fn add_host(&mut self, installation: &Installation, settings: &Path) -> Result<()> {
        for path in HOST_FILES.map(Path::new) {
            self.add_file("host", path);
        }
        if let Ok(text) = files::read_to_string(settings) {
            self.add("host/config.yaml".to_owned(), &settings::redacted(&text));
        }
        self.add_outputs("host", &HOST_COMMANDS)?;
        self.add_outputs("host", &NETWORK_COMMANDS)?;
        for log in installation.logs.iter().flat_map(fs::read_dir).flatten().flatten() {
            let is_audit_log = log.file_name().to_string_lossy().starts_with("audit-");
            if !is_audit_log && log.path().extension().is_some_and(|extension| extension == "log") {
                self.add_file("logs", &log.path());
            }
        }
        for dir in &installation.workers {
            let folder = format!("nodes/{}", dir.file_name().unwrap_or_default().display());
            self.add_file(&folder, &Config::file(dir));
            self.add_file(&folder, &dir.join("containerd/containerd.log"));
            let netns = files::read_json::<Config>(&Config::file(dir)).ok().and_then(|config| config.netns);
            if let Some(Ok(namespace)) = netns.map(|name| Namespace::open(&Path::new(NETNS_DIR).join(name))) {
                namespace.run(|| self.add_outputs(&folder, &NETWORK_COMMANDS))??;
            }
        }
        Ok(())
    }

    /// Adds the cluster's status, and the first 500 Nodes and Events about Nodes. It must not be called within a runtime.
    pub fn add_cluster(&mut self, masters: &Masters, status: &status::Report) -> Result<()> {
        self.add("cluster/status.json".to_owned(), &format!("{:#}", json!(status)));
        if !status.quorum {
            return Ok(());
        }
        let (admin, runtime) = (masters.admin()?, current_thread_runtime()?);
        for (name, path) in [
            ("nodes", "/api/v1/nodes?limit=500"),
            ("node-events", "/api/v1/events?limit=500&fieldSelector=involvedObject.kind%3DNode"),
        ] {
            let Ok((_, mut list)) = runtime.block_on(admin.request_any(Method::GET, path, None)) else {
                continue;
            };
            let items = list.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten();
            for metadata in items.filter_map(|item| item.get_mut("metadata")?.as_object_mut()) {
                // Other programs keep all sorts of things in annotations.
                metadata.remove("annotations");
                metadata.remove("managedFields");
            }
            self.add(format!("cluster/{name}.json"), &format!("{list:#}"));
        }
        Ok(())
    }

    /// Writes the archive, readable only by its owner.
    pub fn write(&self, path: &Path) -> Result<()> {
        let now =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("the clock is before 1970")?;
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now.as_secs());
            archive.append_data(&mut header, format!("xebec-support/{name}"), text.as_bytes())?;
        }
        files::write_secret(path, &archive.into_inner()?.finish()?)
    }

    /// The only way in which text enters a bundle.
    fn add(&mut self, name: String, text: &str) {
        let mut text = text;
        if text.len() > FILE_BYTES_MAX {
            // The rest of a cut line may be the rest of a secret, which would not be recognized.
            let end = &text[text.ceil_char_boundary(text.len() - FILE_BYTES_MAX)..];
            text = end.split_once('\n').map_or("", |(_, whole_lines)| whole_lines);
        }
        self.files.push((name, redact::text(text)));
    }

    fn add_file(&mut self, folder: &str, path: &Path) {
        // One byte too many makes `add` drop the line that is cut.
        if let Ok(end) = read_end(path, FILE_BYTES_MAX as u64 + 1) {
            let name = path.file_name().unwrap_or_default().display();
            self.add(format!("{folder}/{name}"), &String::from_utf8_lossy(&end));
        }
    }

    fn add_outputs(&mut self, folder: &str, commands: &[(&str, &str)]) -> Result<()> {
        let runtime = current_thread_runtime()?;
        for (name, line) in commands {
            let words: Vec<&str> = line.split(' ').collect();
            if let Some(output) = runtime.block_on(program::output(words[0], &words[1..])) {
                self.add(format!("{folder}/{name}"), &output);
            }
        }
        Ok(())
    }
}

fn read_end(path: &Path, bytes: u64) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes)))?;
    let mut end = Vec::new();
    file.take(bytes).read_to_end(&mut end)?;
    Ok(end)
}
