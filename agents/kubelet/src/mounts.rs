//! Mount table helpers based on `/proc/self/mountinfo`, the counterpart of `k8s.io/mount-utils`.
//!
//! The table holds canonical paths, so symlinks are resolved before every lookup.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

/// Returns whether `dir` is a mount point.
pub(crate) fn is_mounted(dir: &Path) -> io::Result<bool> {
    match dir.canonicalize() {
        Ok(dir) => Ok(points()?.contains(&dir)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Unmounts everything below `dir`, deepest first.
///
/// Fails if any mount remains. The caller must not remove `dir` then, as that would delete the mounted data.
pub(crate) fn unmount_below(dir: &Path) -> io::Result<()> {
    let dir = match dir.canonicalize() {
        Ok(dir) => dir,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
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

/// Lists all mount points.
fn points() -> io::Result<Vec<PathBuf>> {
    // Read bytes, so that one non-UTF-8 path on the host does not fail the whole lookup.
    let table = fs::read("/proc/self/mountinfo")?;
    let lines = table.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescaped).collect())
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
    fn mount_point_is_detected_through_a_symlink() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/proc", &link)?;
        assert!(is_mounted(&link)?);
        assert!(!is_mounted(dir.path())? && !is_mounted(&dir.path().join("none"))?);
        Ok(())
    }
}
