//! Applies a pod's `fsGroup` to a volume, like the ownership change in upstream's `pkg/volume`.
//!
//! Other pods may modify the volume concurrently and swap a directory for a symlink. To avoid that race, each
//! entry is opened without following symlinks and changed through its file descriptor.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, lchown};
use std::path::Path;

use client::k8s_openapi::api::core::v1::Pod;
use nix::fcntl::OFlag;

use crate::pod::identity::uid;
use crate::pod::spec::fs_group;
use crate::tree::{self, Visit, fd_path};

/// Permission bits to add. The setgid bit makes new files inherit the directory's group.
const FILE_BITS: u32 = 0o660;
const DIR_BITS: u32 = 0o770 | 0o2000;

/// Applies the pod's `fsGroup`, if it has one, on a thread where a large volume cannot delay the node's heartbeat.
pub(crate) async fn apply_for(pod: &Pod, dir: &Path) -> io::Result<()> {
    let Some(group) = fs_group(pod) else { return Ok(()) };
    let policy =
        pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group_change_policy.as_deref());
    let (dir, only_on_mismatch) = (dir.to_owned(), policy == Some("OnRootMismatch"));
    tokio::task::spawn_blocking(move || apply(&dir, group, only_on_mismatch)).await?
}

/// Like [`apply_for`], for a local PersistentVolume. As upstream, this changes nothing while a pod uses the volume, including
/// this one before a restart of the kubelet, because its containers may rely on other permissions.
///
/// `marker` is the path that records such a use, relative to each pod's directory in `pods_dir`.
pub(crate) async fn apply_on_first_use(
    pod: &Pod,
    dir: &Path,
    pods_dir: &Path,
    marker: &Path,
) -> io::Result<()> {
    if !tree::paths_in(pods_dir).any(|pod_dir| pod_dir.join(marker).exists()) {
        apply_for(pod, dir).await?;
    }
    fs::create_dir_all(pods_dir.join(uid(pod)).join(marker))
}

/// Recursively changes the group of `dir`. With `only_on_mismatch` (`OnRootMismatch`), does nothing if `dir`
/// already has the right group and permissions.
fn apply(dir: &Path, group: u32, only_on_mismatch: bool) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let top = open(&dir)?;
    let found = top.metadata()?;
    if only_on_mismatch && found.gid() == group && found.mode() & DIR_BITS == DIR_BITS {
        return Ok(());
    }
    tree::walk(&dir, |visit, path| match visit {
        Visit::Directory => Ok(()),
        Visit::Skipped { .. } => {
            Err(io::Error::other("the volume has too many nested or adjacent directories"))
        }
        Visit::File | Visit::Finished => {
            let opened = open(path)?;
            let kind = opened.metadata()?.file_type();
            if kind.is_symlink() {
                return lchown(path, None, Some(group));
            }
            apply_one(&opened, group, if kind.is_dir() { DIR_BITS } else { FILE_BITS })
        }
    })?;
    // Change the root last, so that an interrupted walk is repeated.
    apply_one(&top, group, DIR_BITS)
}

/// Opens an `O_PATH` handle without following a final symlink.
fn open(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW;
    OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)
}

fn apply_one(opened: &File, group: u32, bits: u32) -> io::Result<()> {
    let (path, access) = (fd_path(opened), opened.metadata()?.mode());
    // chown clears the setuid and setgid bits, which the following chmod restores.
    chown(&path, None, Some(group))?;
    fs::set_permissions(&path, Permissions::from_mode(access | bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_targets_keep_their_group() -> io::Result<()> {
        if !nix::unistd::geteuid().is_root() {
            crate::test_support::report_skipped("root");
            return Ok(());
        }
        let (elsewhere, dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(elsewhere.path().join("f"), "x")?;
        std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("link"))?;
        apply(dir.path(), 4321, false)?;
        assert_eq!(fs::symlink_metadata(dir.path().join("link"))?.gid(), 4321);
        for kept in [elsewhere.path().to_owned(), elsewhere.path().join("f")] {
            assert_ne!(fs::metadata(&kept)?.gid(), 4321, "{kept:?}");
        }
        Ok(())
    }

    #[test]
    fn group_is_applied_recursively() -> io::Result<()> {
        if !nix::unistd::geteuid().is_root() {
            crate::test_support::report_skipped("root");
            return Ok(());
        }
        let dir = tempfile::tempdir()?;
        let inner = dir.path().join("a/b");
        fs::create_dir_all(&inner)?;
        fs::write(inner.join("f"), "x")?;
        apply(dir.path(), 4321, true)?;
        for (path, bits) in [(dir.path().to_owned(), DIR_BITS), (inner.join("f"), FILE_BITS)] {
            let metadata = fs::metadata(&path)?;
            assert_eq!((metadata.gid(), metadata.mode() & bits), (4321, bits), "{path:?}");
        }
        fs::write(dir.path().join("later"), "x")?;
        chown(dir.path().join("later"), None, Some(0))?;
        apply(dir.path(), 4321, true)?;
        assert_eq!(fs::metadata(dir.path().join("later"))?.gid(), 0, "a matching root skips the walk");
        apply(dir.path(), 4321, false)?;
        assert_eq!(fs::metadata(dir.path().join("later"))?.gid(), 4321);
        Ok(())
    }
}
