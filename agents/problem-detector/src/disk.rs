//! Tests the file system of a directory. The calls can hang with it. Eviction thresholds are the kubelet's.

use std::io::Write;
use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};

use crate::finding::Finding;

/// The space below which hardly an image can be pulled. A small file system needs a twentieth of its size.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// The same for inodes.
const FREE_INODES_MIN: u64 = 1000;

/// Finds a file system that is read-only or full, without touching the device.
pub fn check_space(dir: &Path) -> Option<Finding> {
    let disk = match statvfs(dir) {
        Ok(disk) => disk,
        Err(error) => return Some(unwritable(dir, &error)),
    };
    if disk.flags().contains(FsFlags::ST_RDONLY) {
        return Some(unwritable(dir, &"the file system is read-only"));
    }
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    let size = disk.blocks().saturating_mul(disk.fragment_size());
    let path = dir.display();
    if free < FREE_BYTES_MIN.min(size / 20) {
        let message = format!("the file system of {path} has only {} MiB free", free >> 20);
        return Some(Finding::failure("DiskFull", message, "free some space; `du -xh` shows what uses it"));
    }
    // File systems without a fixed number of inodes report none.
    if disk.files_available() < FREE_INODES_MIN.min(disk.files() / 20) {
        let message = format!("the file system of {path} has only {} free inodes", disk.files_available());
        return Some(Finding::failure(
            "OutOfInodes",
            message,
            "delete files; `du -x --inodes` shows where they are",
        ));
    }
    None
}

/// Like [`check_space`], but also writes a file, since a file system that has failed may still claim to be writable.
pub fn check_writes(dir: &Path) -> Option<Finding> {
    let write = || tempfile::tempfile_in(dir)?.write_all(b"probe");
    check_space(dir).or_else(|| Some(unwritable(dir, &write().err()?)))
}

fn unwritable(dir: &Path, error: &dyn std::fmt::Display) -> Finding {
    Finding::failure(
        "DiskUnwritable",
        format!("cannot write to {}: {error}", dir.display()),
        "look for I/O errors in `dmesg`, and check how the file system is mounted",
    )
}
