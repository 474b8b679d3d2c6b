//! Mount table helpers based on `/proc/self/mountinfo`, the counterpart of `k8s.io/mount-utils`.
//!
//! The table holds canonical paths, so symlinks are resolved before every lookup.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;

use crate::tree::{fd_path, if_present, remove_tree};

/// Returns whether `dir` is a mount point.
pub(crate) fn is_mounted(dir: &Path) -> io::Result<bool> {
    let Some(dir) = if_present(dir.canonicalize())? else { return Ok(false) };
    Ok(points()?.contains(&dir))
}

/// Unmounts everything below `dir`, deepest first.
///
/// Fails if any mount remains. The caller must not remove `dir` then, as that would delete the mounted data.
pub(crate) fn unmount_below(dir: &Path) -> io::Result<()> {
    let Some(dir) = if_present(dir.canonicalize())? else { return Ok(()) };
    let below = || -> io::Result<Vec<PathBuf>> {
        let mut below = points()?;
        below.retain(|point| point.starts_with(&dir) && *point != dir);
        below.sort_by_key(|point| Reverse(point.components().count()));
        Ok(below)
    };
    for point in below()? {
        match umount2(&point, MntFlags::MNT_DETACH) {
            // It may have been unmounted together with another mount.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(error) => tracing::warn!(%error, ?point, "unmount failed"),
        }
    }
    match below()?.first() {
        None => Ok(()),
        Some(point) => Err(io::Error::other(format!("{} is still mounted", point.display()))),
    }
}

/// Removes a directory tree of any depth after unmounting everything below it, so that the data of mounted
/// volumes is kept. Fails without removing anything if a mount remains.
pub fn unmount_and_remove(dir: &Path) -> io::Result<()> {
    unmount_below(dir)?;
    remove_tree(dir)
}

/// Unmounts and removes the mount points in `dir`. This does not recurse, so a volume's files are safe even if a
/// program that an earlier attempt has started mounts one meanwhile.
pub(crate) fn remove_mount_points(dir: &Path) -> io::Result<()> {
    let Some(points) = if_present(fs::read_dir(dir))? else { return Ok(()) };
    unmount_below(dir)?;
    for point in points {
        fs::remove_dir(point?.path())?;
    }
    Ok(())
}

/// Ensures that mounts below `dir` propagate to and from containers. Under systemd all mounts are shared already.
/// Elsewhere `dir` becomes a mount of its own, which [`undo_make_shared`] removes.
pub(crate) fn make_shared(dir: &Path) -> io::Result<()> {
    static TURN: Mutex<()> = Mutex::new(());
    let (_turn, dir) = (TURN.lock(), dir.canonicalize()?);
    let holder = table()?.into_iter().filter(|entry| dir.starts_with(&entry.point));
    let holder = holder.max_by_key(|entry| entry.point.components().count());
    if holder.as_ref().is_none_or(|holder| holder.is_shared) {
        return Ok(());
    }
    let none = None::<&str>;
    if holder.is_some_and(|holder| holder.point != dir) {
        let covered = File::open(&dir)?;
        mount(Some(&dir), &dir, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        // The mounts of running pods now exist twice, and the covered ones would keep their directories busy.
        for relative in points()?.iter().filter_map(|point| point.strip_prefix(&dir).ok()) {
            if !relative.as_os_str().is_empty() {
                // Each path is listed twice, so this fails the second time.
                let _ = umount2(&fd_path(&covered).join(relative), MntFlags::MNT_DETACH);
            }
        }
    }
    Ok(mount(none, &dir, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)?)
}

/// Unmounts `dir` if it is mounted on itself.
pub(crate) fn undo_make_shared(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let (table, parent) = (table()?, dir.parent().unwrap_or(&dir));
    let holder = table.iter().filter(|entry| parent.starts_with(&entry.point));
    let Some(holder) = holder.max_by_key(|entry| entry.point.components().count()) else { return Ok(()) };
    let source = holder.root.join(dir.strip_prefix(&holder.point).unwrap_or(&dir));
    if table.iter().any(|entry| entry.point == dir && entry.device == holder.device && entry.root == source) {
        umount2(&dir, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// A line of the mount table.
struct Entry {
    device: Vec<u8>,
    /// The mounted directory, within its file system.
    root: PathBuf,
    point: PathBuf,
    is_shared: bool,
}

/// Lists all mount points.
pub(crate) fn points() -> io::Result<Vec<PathBuf>> {
    Ok(table()?.into_iter().map(|entry| entry.point).collect())
}

fn table() -> io::Result<Vec<Entry>> {
    // Read bytes, so that one non-UTF-8 path on the host does not fail the whole lookup.
    let table = fs::read("/proc/self/mountinfo")?;
    let parse = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let (device, root, point) =
            (fields.nth(2)?.to_vec(), unescaped(fields.next()?), unescaped(fields.next()?));
        let is_shared = fields.take_while(|field| *field != b"-").any(|field| field.starts_with(b"shared:"));
        Some(Entry { device, root, point, is_shared })
    };
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// Decodes the three-digit octal escapes that the kernel uses for whitespace and backslashes.
fn unescaped(mut text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    while let Some((first, rest)) = text.split_first() {
        let digits =
            rest.get(..3).filter(|_| *first == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                path.push(byte);
                text = &rest[3..];
            }
            None => {
                path.push(*first);
                text = rest;
            }
        }
    }
    PathBuf::from(OsString::from_vec(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_escapes_are_decoded() {
        let check = |text: &str, expected: &str| assert_eq!(unescaped(text.as_bytes()), Path::new(expected));
        check("/var/lib", "/var/lib");
        check(r"/my\040disk/a\134b", r"/my disk/a\b");
        check(r"/end\04", r"/end\04");
    }

    #[test]
    fn removal_keeps_the_data_of_a_mounted_volume() -> io::Result<()> {
        if !nix::unistd::geteuid().is_root() {
            crate::test_support::report_skipped("root");
            return Ok(());
        }
        let dir = tempfile::tempdir()?;
        let (volume, worker) = (dir.path().join("volume"), dir.path().join("worker"));
        fs::create_dir(&volume)?;
        fs::write(volume.join("data"), "kept")?;
        fs::create_dir_all(worker.join("mount"))?;
        mount(Some(&volume), &worker.join("mount"), None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        unmount_and_remove(&worker)?;
        assert!(!worker.exists());
        assert_eq!(fs::read_to_string(volume.join("data"))?, "kept");
        Ok(())
    }

    #[test]
    fn mount_point_is_detected_through_a_symlink() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/proc", &link)?;
        assert!(is_mounted(&link)?);
        assert!(!is_mounted(dir.path())? && !is_mounted(&dir.path().join("none"))?);
        Ok(())
    }
}
