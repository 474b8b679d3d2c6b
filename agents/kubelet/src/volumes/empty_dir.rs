//! emptyDir volumes, on disk or on tmpfs. The upstream counterpart is `pkg/volume/emptydir`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use client::k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use nix::mount::{MsFlags, mount};

use crate::host::PodHost;
use crate::pod::resources::value;
use crate::qos::pod_limits;

/// Returns the size cap of a memory-backed volume, as upstream: the pod's memory limit, or node allocatable memory if
/// that is lower.
pub(super) fn memory_limit(pod: &Pod, allocatable_bytes: i128) -> i128 {
    let limit = pod.spec.as_ref().and_then(|spec| pod_limits(spec).memory_bytes);
    limit.map_or(allocatable_bytes, |limit| allocatable_bytes.min(limit.into()))
}

/// Creates the volume unless it exists, so that changes made by containers survive sandbox recreation.
pub(super) fn make(
    host: &dyn PodHost,
    dir: &Path,
    source: &EmptyDirVolumeSource,
    group: Option<u32>,
    memory_limit: i128,
) -> io::Result<()> {
    let in_memory = source.medium.as_deref() == Some("Memory");
    let already_set_up = if in_memory { is_mounted(dir)? } else { dir.exists() };
    if already_set_up {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    if in_memory {
        let own = source.size_limit.as_ref().and_then(|limit| value(&limit.0)).filter(|limit| *limit > 0);
        let limit = own.map_or(memory_limit, |own| own.min(memory_limit));
        host.mount_memory(dir, Some(limit).filter(|limit| *limit > 0))?;
    }
    open_up(host, dir, group)
}

/// Gives the root of a volume to all users, and new files in it to `group`.
pub(super) fn open_up(host: &dyn PodHost, dir: &Path, group: Option<u32>) -> io::Result<()> {
    let current = fs::metadata(dir)?.mode() & 0o7777;
    // As upstream, keep the sticky bit that tmpfs has by default.
    let access = current | if group.is_some() { 0o2777 } else { 0o777 };
    // A refresh that changes nothing must not wake the programs that watch the volume.
    if access == current {
        return Ok(());
    }
    host.set_owner(dir, None, group)?;
    fs::set_permissions(dir, Permissions::from_mode(access))
}

/// Mounts a tmpfs on `dir` unless it is already a mount point.
pub(crate) fn mount_memory(dir: &Path, limit_bytes: Option<i128>) -> io::Result<()> {
    if is_mounted(dir)? {
        return Ok(());
    }
    let limit = limit_bytes.map(|bytes| format!("size={bytes}")).unwrap_or_default();
    let make = |options: &str| mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some(options));
    // Keep secrets out of swap if the kernel supports and permits `noswap`.
    if !can_avoid_swap() || make(&format!("{limit},noswap")).is_err() {
        make(&limit)?;
    }
    Ok(())
}

/// Returns whether `dir` has a file system of its own. Unlike a search of the mount table, this takes constant time.
fn is_mounted(dir: &Path) -> io::Result<bool> {
    Ok(dir.try_exists()? && fs::metadata(dir)?.dev() != fs::metadata(dir.join(".."))?.dev())
}

/// Returns whether the kernel supports the tmpfs `noswap` option, which was added in 6.4.
fn can_avoid_swap() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split('.').map(|number| number.parse().unwrap_or(0_u32));
    (numbers.next(), numbers.next()) >= (Some(6), Some(4))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::Linux;

    #[test]
    fn existing_volume_keeps_its_permissions() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let dir = root.path().join("volume");
        let access = || fs::metadata(&dir).map(|found| found.permissions().mode() & 0o7777);
        let source = EmptyDirVolumeSource::default();
        make(&Linux, &dir, &source, None, 0)?;
        assert_eq!(access()?, 0o777);
        // Databases commonly restrict their data directory like this.
        fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
        make(&Linux, &dir, &source, None, 0)?;
        assert_eq!(access()?, 0o700);
        Ok(())
    }
}
