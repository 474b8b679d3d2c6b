//! The cores and memory that this process may use. The counterparts in Go are the container-aware `GOMAXPROCS`
//! and `automemlimit`.
//!
//! Sizes of thread pools and memory budgets are pure functions of a [`Host`], so that they can be tested for any
//! machine.

use std::path::Path;

/// Assumed if `/proc` is not mounted: the smallest supported machine.
const FALLBACK_MEMORY_BYTES: u64 = 1 << 30;

/// The resources of the machine, less what affinity masks and cgroup limits withhold from this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Host {
    /// Usable cores, at least 1. A fractional CPU quota is rounded down.
    pub cores: usize,
    /// Usable memory in bytes.
    pub memory_bytes: u64,
}

impl Host {
    /// Reads the current limits, under cgroup v1 or v2. Later changes are not followed.
    pub fn detect() -> Host {
        Host {
            // The standard library applies the affinity mask and the CPU quota.
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_bytes(&|path| std::fs::read_to_string(path).ok()),
        }
    }

    /// Returns the number of threads for a component that mostly waits, such as a kubelet or the controllers: one
    /// for every eight cores, from 2 to 8. With two, a slow task does not stop the others.
    pub fn agent_threads(self) -> usize {
        (self.cores / 8).clamp(2, 8)
    }
}

/// Returns the least of the physical memory and the limits of the process's cgroup and its ancestors.
fn memory_bytes(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let physical = read(Path::new("/proc/meminfo")).and_then(|text| total_memory(&text));
    let mut bytes = physical.unwrap_or(FALLBACK_MEMORY_BYTES);
    // Each line is `ID:CONTROLLERS:PATH`, without controllers for cgroup v2. See cgroups(7).
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(cgroup)) = (fields.next(), fields.next()) else { continue };
        let (mount, files): (&str, &[&str]) = if controllers.is_empty() {
            ("/sys/fs/cgroup", &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|controller| controller == "memory") {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        } else {
            continue;
        };
        // A container may have its own cgroup mounted as the root, which is the last ancestor.
        for ancestor in Path::new(cgroup.trim_start_matches('/')).ancestors() {
            for file in files {
                let text = read(&Path::new(mount).join(ancestor).join(file));
                // No limit reads as `max`.
                if let Some(limit) = text.and_then(|text| text.trim().parse().ok()) {
                    bytes = bytes.min(limit);
                }
            }
        }
    }
    bytes
}

fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim_end_matches("kB").trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn memory_with(cgroup: &str, limits: &[(&str, &str)]) -> u64 {
        let mut files = vec![("/proc/meminfo", "MemTotal:  8388608 kB\n"), ("/proc/self/cgroup", cgroup)];
        files.extend(limits);
        memory_bytes(&|path| {
            files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn the_tightest_limit_of_any_ancestor_applies() {
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(memory_with("0::/a/b\n", &[unlimited]), 8 * GIB);
        assert_eq!(
            memory_with("0::/a/b\n", &[unlimited, ("/sys/fs/cgroup/a/memory.max", "1073741824\n")]),
            GIB
        );
        assert_eq!(memory_with("0::/\n", &[("/sys/fs/cgroup/memory.high", "2147483648\n")]), 2 * GIB);
    }

    #[test]
    fn cgroup_v1_limits_apply_also_in_a_container() {
        let cgroup = "4:memory:/docker/1\n1:cpu,cpuacct:/\n0::/\n";
        let unlimited = ("/sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(memory_with(cgroup, &[unlimited]), 8 * GIB);
        assert_eq!(
            memory_with(cgroup, &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n")]),
            GIB
        );
    }

    #[test]
    fn agent_threads_follow_the_cores() {
        assert_eq!(Host { cores: 1, memory_bytes: GIB }.agent_threads(), 2);
        assert_eq!(Host { cores: 64, memory_bytes: 256 * GIB }.agent_threads(), 8);
    }
}
