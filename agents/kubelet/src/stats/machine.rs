//! Node-level CPU, memory, network and filesystem counters from `/proc`, cgroups and `statvfs`. Upstream gets
//! these from cAdvisor.

use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use jiff::Timestamp;
use nix::sys::statvfs::statvfs;

use crate::tree::{self, Visit};

/// Length of a `USER_HZ` tick, in which `/proc/stat` reports CPU time.
const NANOSECONDS_PER_TICK: u64 = 10_000_000;
/// Maximum number of entries in a directory walk. Larger trees are undercounted.
const WALKED_MAX: u64 = 200_000;

/// Resource usage of the whole machine. Counters are cumulative since boot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MachineUsage {
    pub(crate) cpu_nanoseconds: u64,
    pub(crate) memory_capacity_bytes: u64,
    pub(crate) memory_bytes: u64,
    /// Memory in use, excluding inactive page cache.
    pub(crate) working_set_bytes: u64,
    pub(crate) rss_bytes: u64,
    pub(crate) processes: u64,
    pub(crate) processes_max: u64,
    /// Network interfaces: name, bytes received and bytes sent.
    pub(crate) interfaces: Vec<(String, u64, u64)>,
}

impl MachineUsage {
    pub(crate) fn read() -> MachineUsage {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mut usage = parse(&read("/proc/stat"), &read("/proc/meminfo"));
        let cgroup = "/sys/fs/cgroup/memory/memory";
        if let Ok(bytes) = read(&format!("{cgroup}.usage_in_bytes")).trim().parse::<u64>() {
            let inactive = field(&read(&format!("{cgroup}.stat")), "total_inactive_file").unwrap_or(0);
            usage.memory_bytes = bytes;
            usage.working_set_bytes = bytes.saturating_sub(inactive);
        }
        // The format is `0.10 0.20 0.30 2/345 6789`; the fourth field ends with the number of tasks.
        let load = read("/proc/loadavg");
        let running = load.split(' ').nth(3).and_then(|pair| pair.split_once('/'));
        usage.processes = running.and_then(|(_, all)| all.parse().ok()).unwrap_or(0);
        usage.processes_max = read("/proc/sys/kernel/pid_max").trim().parse().unwrap_or(0);
        usage.interfaces = interfaces(&read("/proc/thread-self/net/dev"));
        usage
    }

    pub(crate) fn memory_available_bytes(&self) -> u64 {
        self.memory_capacity_bytes.saturating_sub(self.working_set_bytes)
    }
}

/// Parses the contents of `/proc/stat` and `/proc/meminfo`.
fn parse(stat: &str, meminfo: &str) -> MachineUsage {
    let ticks: Vec<u64> = stat
        .lines()
        .find_map(|line| line.strip_prefix("cpu "))
        .map(|line| line.split_whitespace().filter_map(|number| number.parse().ok()).collect())
        .unwrap_or_default();
    // Sum user, nice, system, irq, softirq and steal; skip idle and iowait.
    let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|index| ticks.get(*index)).sum();
    let kilobytes = |name: &str| field(meminfo, name).unwrap_or(0) * 1024;
    let total = kilobytes("MemTotal:");
    MachineUsage {
        cpu_nanoseconds: busy * NANOSECONDS_PER_TICK,
        memory_capacity_bytes: total,
        memory_bytes: total.saturating_sub(kilobytes("MemFree:")),
        working_set_bytes: total.saturating_sub(kilobytes("MemAvailable:")),
        rss_bytes: kilobytes("AnonPages:"),
        ..MachineUsage::default()
    }
}

pub(crate) fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(name))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn interfaces(text: &str) -> Vec<(String, u64, u64)> {
    let lines = text.lines().filter_map(|line| line.split_once(':'));
    let parsed = lines.filter_map(|(name, numbers)| {
        let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        Some((name.trim().to_owned(), *numbers.first()?, *numbers.get(8)?))
    });
    parsed.filter(|(name, ..)| name != "lo").collect()
}

/// Returns the machine's boot time.
pub(crate) fn boot_time() -> Option<Timestamp> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    Timestamp::from_second(i64::try_from(field(&stat, "btime")?).ok()?).ok()
}

/// Capacity and free space of a filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSystem {
    pub(crate) capacity_bytes: u64,
    pub(crate) available_bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) inodes_free: u64,
}

impl FileSystem {
    /// Reads the filesystem that contains `path`. Returns zeros on error.
    pub(crate) fn of(path: &Path) -> FileSystem {
        let Ok(found) = statvfs(path) else { return FileSystem::default() };
        FileSystem {
            capacity_bytes: found.blocks() * found.fragment_size(),
            available_bytes: found.blocks_available() * found.fragment_size(),
            inodes: found.files(),
            inodes_free: found.files_available(),
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.available_bytes)
    }
}

/// Space and inodes in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl std::ops::AddAssign for DiskUsage {
    fn add_assign(&mut self, other: DiskUsage) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

/// Returns the disk usage of a directory tree, skipping unreadable entries. As in upstream's `fs.DiskUsage`, a file with
/// several hard links counts once, and other file systems that are mounted in the tree do not count.
pub(crate) fn disk_usage(dir: &Path) -> DiskUsage {
    let mut usage = DiskUsage::default();
    let Ok(root) = fs::symlink_metadata(dir) else { return usage };
    let mut linked = HashSet::new();
    let mut walked = 0;
    // A walk that ends early still yields a lower bound.
    let _ = tree::walk(dir, |visit, path| {
        if visit == Visit::Finished {
            return Ok(());
        }
        walked += 1;
        if walked > WALKED_MAX {
            return Err(io::Error::other("too many entries"));
        }
        let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
        if found.is_dir() && found.dev() != root.dev() {
            return Err(ErrorKind::NotFound.into());
        }
        if found.is_dir() || found.nlink() == 1 || linked.insert(found.ino()) {
            usage += DiskUsage { bytes: found.blocks() * 512, inodes: 1 };
        }
        Ok(())
    });
    usage
}

#[cfg(test)]
mod tests;
