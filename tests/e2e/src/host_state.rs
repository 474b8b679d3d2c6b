//! Snapshots of host state, used to verify that a cluster leaves the host unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// Sysctls that routing or container software might change; a directory stands for all its entries. Excludes
/// values that the kernel changes itself and those added by modules, which stay loaded.
const SYSCTLS: [&str; 14] = [
    "net/ipv4/conf/all",
    "net/ipv4/conf/default",
    "net/ipv4/neigh/default",
    "net/ipv6/conf/all",
    "net/ipv6/conf/default",
    "net/ipv4/ip_forward",
    "net/ipv4/ip_local_port_range",
    "net/ipv4/ip_nonlocal_bind",
    "net/core/somaxconn",
    "fs/inotify",
    "kernel/panic",
    "kernel/panic_on_oops",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
];

/// Process names that belong to a cluster. Its processes are also recognized by a directory on their command
/// line or by their cgroup; all other processes are ignored.
const PROGRAMS: [&str; 7] = ["xebec", "containerd", "runc", "pause", "busybox", "httpd", "docker-registry"];

/// Prefixes of the `/run` entries created by container tooling. Other entries belong to the system, which
/// creates lock files there during upgrades.
const RUN: [&str; 6] = ["xebec", "netns", "containerd", "runc", "cni", "kube"];

/// Mount points that the system manages: login sessions, service credentials, removable media and automounts.
const MOUNTED_BY_OTHERS: [&str; 5] =
    ["/run/user/", "/run/credentials/", "/media/", "/mnt/", "/proc/sys/fs/binfmt_misc"];

/// Suffixes of the cgroups that systemd creates and removes with its units.
const UNITS: [&str; 6] = [".slice", ".scope", ".service", ".socket", ".mount", ".swap"];

/// Host state as sets of lines, keyed by category.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostState {
    parts: BTreeMap<&'static str, BTreeSet<String>>,
}

impl HostState {
    /// Omits the cgroups, which all sandboxes of a host share.
    #[must_use]
    pub fn without_cgroups(mut self) -> HostState {
        self.parts.remove("cgroups");
        self
    }
}

/// Captures processes, mounts, namespaces, links, addresses, routes, rules, firewall rules, sysctls, cgroups
/// and the directories that container tooling writes to.
pub fn snapshot() -> HostState {
    let mut parts = BTreeMap::new();
    let mut command = |name, program: &str, args: &[&str]| {
        let output = Command::new(program).args(args).output();
        let text =
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        // Comment lines contain timestamps.
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        parts.insert(name, lines.map(without_counters).collect::<BTreeSet<String>>());
    };
    command("namespaces", "ip", &["netns", "list"]);
    command("links", "ip", &["-o", "link"]);
    command("addresses", "ip", &["-o", "address"]);
    command("routes", "ip", &["route", "show", "table", "all"]);
    command("rules", "ip", &["rule"]);
    command("nftables", "nft", &["list", "ruleset"]);
    command("iptables", "iptables-save", &[]);
    let dirs = [std::env::temp_dir().join("xebec-").display().to_string(), "/run/xebec/".to_owned()];
    let ours = processes(&PROGRAMS, &dirs, &["/xebec-".to_owned()]);
    parts.insert("processes", ours.iter().map(|(pid, name)| format!("{pid} {name}")).collect());
    parts.insert("process network namespaces", networks());
    parts.insert("mounts", mounts());
    parts.insert("cgroups", cgroups());
    let of_tools = |name: &String| RUN.iter().any(|known| name.starts_with(known));
    parts.insert("/run", entries("/run").into_iter().filter(of_tools).collect());
    parts.insert("/run/netns", entries("/run/netns"));
    parts.insert("/run/containerd", entries("/run/containerd"));
    parts.insert("/run/containerd/s", entries("/run/containerd/s"));
    parts.insert("/var/lib/cni", entries("/var/lib/cni"));
    parts.insert("/var/lib/cni/results", entries("/var/lib/cni/results"));
    parts.insert("/var/lib/xebec", entries("/var/lib/xebec"));
    parts.insert("/var/log/pods", entries("/var/log/pods"));
    for dir in ["/var/log/containers", "/etc/cni/net.d", "/opt/cni/bin"] {
        parts.insert(dir, entries(dir));
    }
    parts.insert("sysctls", SYSCTLS.into_iter().flat_map(sysctls).collect());
    HostState { parts }
}

/// Compares two snapshots and returns an error that lists everything added or removed.
pub fn compare(before: &HostState, after: &HostState) -> Result<()> {
    let mut differences = Vec::new();
    for (part, was) in &before.parts {
        let Some(is) = after.parts.get(part) else { continue };
        differences.extend(is.difference(was).map(|line| format!("{part}: left behind: {line}")));
        differences.extend(was.difference(is).map(|line| format!("{part}: missing: {line}")));
    }
    ensure!(differences.is_empty(), "host state changed:\n{}", differences.join("\n"));
    Ok(())
}

/// Strips packet counters and lifetimes, which change on their own.
fn without_counters(line: &str) -> String {
    let mut before = "";
    let words = line.split_whitespace().filter(|word| {
        let is_count = matches!(std::mem::replace(&mut before, *word), "packets" | "bytes");
        !is_count && !word.starts_with('[') && !word.contains("sec")
    });
    words.collect::<Vec<_>>().join(" ")
}

fn entries(dir: &str) -> BTreeSet<String> {
    fs::read_dir(dir)
        .map(|entries| {
            entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
        })
        .unwrap_or_default()
}

/// Returns the value of a sysctl, or of every sysctl in a directory.
fn sysctls(name: &str) -> Vec<String> {
    let path = Path::new("/proc/sys").join(name);
    let below = entries(&path.display().to_string()).into_iter().map(|one| path.join(one));
    let files = if path.is_dir() { below.collect() } else { vec![path.clone()] };
    let value = |file: &PathBuf| fs::read_to_string(file).unwrap_or_default().trim().to_owned();
    files.iter().map(|file| format!("{} = {}", file.display(), value(file))).collect()
}

fn pids() -> impl Iterator<Item = String> {
    entries("/proc").into_iter().filter(|name| name.parse::<u32>().is_ok())
}

/// Returns the PIDs and names of processes that match one of `names`, have one of `dirs` on their command
/// line, or are in one of `cgroups`.
pub fn processes(names: &[&str], dirs: &[String], cgroups: &[String]) -> BTreeMap<String, String> {
    pids()
        .filter_map(|pid| {
            let read = |file: &str| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let text = |file: &str| String::from_utf8_lossy(&read(file)).into_owned();
            let (name, command) = (text("comm"), text("cmdline"));
            let name = name.trim();
            // A zombie counts as exited; its parent may be the host's init.
            let ended = text("stat").contains(") Z ");
            let ours = names.iter().any(|known| name.starts_with(known))
                || dirs.iter().any(|dir| command.contains(dir.as_str()))
                || cgroups.iter().any(|cgroup| text("cgroup").contains(cgroup.as_str()));
            (ours && !ended).then(|| (pid, name.to_owned()))
        })
        .collect()
}

/// Returns the network namespaces, named or not, that contain a process and an `eth0`. This excludes the
/// loopback-only namespaces that systemd creates for `PrivateNetwork=` services.
fn networks() -> BTreeSet<String> {
    let has_uplink = |pid: &String| {
        let links = fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default();
        links.lines().any(|line| line.trim_start().starts_with("eth0:"))
    };
    pids()
        .filter(has_uplink)
        .filter_map(|pid| Some(fs::read_link(format!("/proc/{pid}/ns/net")).ok()?.display().to_string()))
        .collect()
}

/// Returns the mount points below the given directories, parents before children.
pub fn mounts_below(below: &[&Path]) -> BTreeSet<String> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let points = text.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
    points
        .filter(|point| below.iter().any(|dir| point.starts_with(dir)))
        .map(|point| point.display().to_string())
        .collect()
}

fn mounts() -> BTreeSet<String> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let points = text.lines().filter_map(|line| line.split_whitespace().nth(4));
    let by_others = |point: &&str| MOUNTED_BY_OTHERS.iter().any(|place| point.starts_with(place));
    points.filter(|point| !by_others(point)).map(str::to_owned).collect()
}

/// Returns the top-level cgroups of each hierarchy, except systemd units.
fn cgroups() -> BTreeSet<String> {
    let top = Path::new("/sys/fs/cgroup");
    // cgroup v2 has a single hierarchy; v1 has one per controller.
    let hierarchies: Vec<PathBuf> = if top.join("cgroup.controllers").exists() {
        vec![top.to_owned()]
    } else {
        entries("/sys/fs/cgroup").into_iter().map(|name| top.join(name)).collect()
    };
    let mut found = BTreeSet::new();
    for hierarchy in hierarchies {
        for group in entries(&hierarchy.display().to_string()) {
            let path = hierarchy.join(&group);
            if path.is_dir() && !UNITS.iter().any(|unit| group.ends_with(unit)) {
                found.insert(path.display().to_string());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_and_lifetimes_are_ignored() {
        let address =
            "2: eth0 inet 10.0.0.2/24 scope global dynamic eth0 valid_lft 86000sec preferred_lft 86000sec";
        assert!(without_counters(address).ends_with("dynamic eth0 valid_lft preferred_lft"));
        let rule =
            |count: u32| format!("ip saddr 10.0.0.1 counter packets {count} bytes {} drop", 60 * count);
        assert_eq!(without_counters(&rule(1)), without_counters(&rule(2)));
        assert_eq!(without_counters(&rule(1)), "ip saddr 10.0.0.1 counter packets bytes drop");
        assert_eq!(without_counters(":INPUT ACCEPT [12:3456]"), ":INPUT ACCEPT");
    }
}
