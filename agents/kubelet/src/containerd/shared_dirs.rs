//! Tracks the host directories that all workers share, so that teardown can remove those that workers
//! created.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

/// Fixed paths that containerd, its shims and the CNI library create, plus the default log directories. The
/// last worker on a host removes those that did not exist before the first one started.
const SHARED_DIRS: [&str; 9] = [
    "/run/containerd/s",
    "/run/containerd/fifo",
    "/run/containerd",
    "/var/lib/cni/results",
    "/var/lib/cni/cache",
    "/var/lib/cni",
    "/var/log/pods",
    "/var/log/containers",
    "/run/netns",
];

/// File that lists the shared directories that did not exist before. All workers on a host append to it.
const MISSING_DIRS_FILE: &str = "/run/xebec/created-directories";

/// Records which shared directories do not exist yet, so that teardown can remove them.
pub(super) fn record_missing_dirs() {
    let missing = SHARED_DIRS.iter().filter(|dir| !Path::new(dir).exists());
    let text: String = missing.map(|dir| format!("{dir}\n")).collect();
    if text.is_empty() {
        return;
    }
    // Errors are ignored: at worst the directories remain. Appending is safe when workers start concurrently.
    if let Some(parent) = Path::new(MISSING_DIRS_FILE).parent() {
        let _ = fs::create_dir_all(parent);
    }
    if let Ok(mut file) = OpenOptions::new().create(true).append(true).open(MISSING_DIRS_FILE) {
        let _ = file.write_all(text.as_bytes());
    }
}

/// Removes the recorded directories that are empty, and the record itself once all of them are gone.
pub(crate) fn remove_recorded_dirs() {
    let recorded: BTreeSet<String> =
        fs::read_to_string(MISSING_DIRS_FILE).unwrap_or_default().lines().map(str::to_owned).collect();
    for dir in SHARED_DIRS.iter().filter(|dir| recorded.contains(**dir)) {
        let _ = fs::remove_dir(dir);
    }
    if !recorded.iter().any(|dir| Path::new(dir).exists()) {
        let _ = fs::remove_file(MISSING_DIRS_FILE);
    }
    if let Some(parent) = Path::new(MISSING_DIRS_FILE).parent() {
        let _ = fs::remove_dir(parent);
    }
}
