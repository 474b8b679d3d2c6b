//! Tracks the host directories that all workers share, so that a worker's teardown or `xebec down` can remove
//! those that Xebec created.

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

/// The directory of [`MISSING_DIRS_FILE`], and of the other runtime state of all clusters on the host.
const RUN_DIR: &str = "/run/xebec";
/// File that lists the shared directories that did not exist before. All workers and local clusters append to it.
const MISSING_DIRS_FILE: &str = "/run/xebec/created-directories";

/// Records which shared directories do not exist yet, so that teardown can remove them.
pub fn record_missing_dirs() {
    let missing = SHARED_DIRS.iter().filter(|dir| !Path::new(dir).exists());
    let text: String = missing.map(|dir| format!("{dir}\n")).collect();
    // Errors are ignored: at worst the directories remain. Appending is safe when workers start concurrently.
    let _ = fs::create_dir_all(RUN_DIR);
    if let Ok(mut file) = OpenOptions::new().create(true).append(true).open(MISSING_DIRS_FILE) {
        let _ = file.write_all(text.as_bytes());
    }
}

/// Removes the recorded directories that are empty, and the record itself once all are gone or nobody else needs it.
pub fn remove_recorded_dirs() {
    let text = fs::read_to_string(MISSING_DIRS_FILE).unwrap_or_default();
    let recorded: Vec<&str> = text.lines().collect();
    for dir in SHARED_DIRS.iter().filter(|dir| recorded.contains(dir)) {
        let _ = fs::remove_dir(dir);
    }
    let is_last_user = fs::read_dir(RUN_DIR).is_ok_and(|entries| entries.count() == 1);
    if is_last_user || !recorded.iter().any(|dir| Path::new(dir).exists()) {
        let _ = fs::remove_file(MISSING_DIRS_FILE);
    }
    let _ = fs::remove_dir(RUN_DIR);
}
