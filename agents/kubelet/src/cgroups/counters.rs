//! What a container's cgroup counts beyond the statistics of CRI. The upstream counterpart is cAdvisor's
//! `container/libcontainer`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::hierarchy::Hierarchy;
use super::{ROOT, children, is_v2, memory_mount, pids};

/// The cgroup of a running container. Its files disappear when the container exits, so every value is optional.
pub(crate) struct ContainerCgroup {
    /// The path below each hierarchy's mount point.
    path: PathBuf,
    is_v2: bool,
}

/// A number in a file of `KEY VALUE` lines, or in a file of its own if the key is empty.
pub(crate) struct Counter {
    pub(crate) file: &'static str,
    pub(crate) key: &'static str,
    /// The file's units in one byte, second or event.
    pub(crate) per_unit: f64,
}

/// Bytes read, bytes written, reads and writes, by `MAJOR:MINOR`.
pub(crate) type DiskCounters = BTreeMap<String, [u64; 4]>;

impl ContainerCgroup {
    /// Finds the cgroup below that of the pod. Each runtime and driver decorates the container's ID differently.
    pub(crate) fn find(hierarchy: &Hierarchy, uid: &str, id: &str) -> Option<ContainerCgroup> {
        let mount = memory_mount();
        let pods = hierarchy.pod_in_any_class(uid).map(|pod| mount.join(pod.trim_matches('/')));
        let dir = pods.iter().flat_map(|pod| children(pod)).find(|dir| dir.to_string_lossy().contains(id))?;
        Some(ContainerCgroup { path: dir.strip_prefix(&mount).ok()?.to_owned(), is_v2: is_v2() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads whichever counter this host's version of cgroups has.
    pub(crate) fn value(&self, v1: &Counter, v2: &Counter) -> Option<f64> {
        let counter = if self.is_v2 { v2 } else { v1 };
        let text = self.read(counter.file)?;
        let mut lines = text.lines().map(|line| line.split_once(' ').unwrap_or(("", line)));
        let (_, value) = lines.find(|(key, _)| *key == counter.key)?;
        Some(value.parse::<f64>().ok()? / counter.per_unit)
    }

    pub(crate) fn disks(&self) -> DiskCounters {
        let read = |file| self.read(file).unwrap_or_default();
        if self.is_v2 {
            return parse_io_stat(&read("io.stat"));
        }
        parse_blkio(
            &read("blkio.throttle.io_service_bytes_recursive"),
            &read("blkio.throttle.io_serviced_recursive"),
        )
    }

    /// Returns the bytes that the processes and their finished children have read from and written to any disk.
    pub(crate) fn process_io(&self) -> [u64; 2] {
        let tables: String = self.process_files("io").collect();
        let sum = |key| tables.lines().filter_map(|line| line.strip_prefix(key)?.parse::<u64>().ok()).sum();
        ["read_bytes: ", "write_bytes: "].map(sum)
    }

    /// Returns the columns of `/proc/net/dev` in the container's network namespace, by interface.
    pub(crate) fn interfaces(&self) -> Option<BTreeMap<String, Vec<u64>>> {
        let table = self.process_files("net/dev").next()?;
        let mut interfaces = BTreeMap::new();
        for (name, columns) in table.lines().filter_map(|line| line.split_once(':')) {
            let columns = columns.split_whitespace().map_while(|number| number.parse().ok());
            interfaces.insert(name.trim().to_owned(), columns.collect());
        }
        Some(interfaces)
    }

    fn process_files(&self, name: &str) -> impl Iterator<Item = String> {
        let pids = pids(&memory_mount().join(&self.path)).into_iter();
        pids.filter_map(move |pid| fs::read_to_string(format!("/proc/{pid}/{name}")).ok())
    }

    fn read(&self, file: &str) -> Option<String> {
        let (controller, _) = file.split_once('.')?;
        let mount = if self.is_v2 { ROOT.into() } else { Path::new(ROOT).join(controller) };
        fs::read_to_string(mount.join(&self.path).join(file)).ok()
    }
}

/// Parses lines such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn parse_io_stat(text: &str) -> DiskCounters {
    let mut disks = DiskCounters::new();
    for (device, fields) in text.lines().filter_map(|line| line.split_once(' ')) {
        let value =
            |key| fields.split(' ').find_map(|field| field.strip_prefix(key)?.parse().ok()).unwrap_or(0);
        disks.insert(device.to_owned(), ["rbytes=", "wbytes=", "rios=", "wios="].map(value));
    }
    disks
}

/// Parses two files of lines such as `8:0 Read 4096`.
fn parse_blkio(bytes: &str, operations: &str) -> DiskCounters {
    let mut disks = DiskCounters::new();
    let columns = [(bytes, " Read "), (bytes, " Write "), (operations, " Read "), (operations, " Write ")];
    for (column, (text, direction)) in columns.into_iter().enumerate() {
        for (device, value) in text.lines().filter_map(|line| line.split_once(direction)) {
            disks.entry(device.to_owned()).or_default()[column] = value.parse().unwrap_or(0);
        }
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_give_the_same_disk_counters() {
        let expected = DiskCounters::from([("8:0".to_owned(), [4096, 512, 2, 1])]);
        assert_eq!(parse_io_stat("8:0 rbytes=4096 wbytes=512 rios=2 wios=1 dbytes=0 dios=0\n"), expected);
        assert_eq!(
            parse_blkio("8:0 Read 4096\n8:0 Write 512\nTotal 4608\n", "8:0 Read 2\n8:0 Write 1\n"),
            expected
        );
    }
}
