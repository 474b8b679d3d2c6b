//! The processes of a run. Each is a process group, because a command may be a script or `go run`.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use component_base::process::{Child, KILL_TIMEOUT, Launch};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use testbed::process;

/// Enough of a log for a stack trace and what led to it.
const LOG_BYTES_MAX: u64 = 64 << 10;

/// A process group, which is killed on drop.
pub(super) struct Group(pub(super) Child);

impl Group {
    pub(super) async fn start(mut command: Command, log: Option<&Path>) -> std::io::Result<Group> {
        command.stdin(Stdio::null());
        Child::spawn(Launch { command, log: log.map(Path::to_owned), pid_file: None }).await.map(Group)
    }

    pub(super) fn signal(&self, signal: Signal) {
        // It fails only if all have exited.
        let _ = killpg(self.0.pid(), signal);
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        // Its directory is removed next, or its successor needs its ports.
        let killed = Instant::now();
        while self.0.is_running() && killed.elapsed() < KILL_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Returns whether no thread of a run is running, or waits for a CPU or the disk. Its steps are in this process's
/// group, and are known by the `kubeconfig` that they were given.
pub(super) fn are_asleep(groups: &[Pid], kubeconfig: &Path) -> bool {
    let (own, kubeconfig) = (getpgrp(), kubeconfig.to_string_lossy());
    let is_step = |pid: &Pid| {
        let mut files =
            ["cmdline", "environ"].iter().filter_map(|file| fs::read(format!("/proc/{pid}/{file}")).ok());
        files.any(|bytes| String::from_utf8_lossy(&bytes).contains(&*kubeconfig))
    };
    let is_member = |pid: &Pid| {
        getpgid(Some(*pid)).is_ok_and(|group| groups.contains(&group) || (group == own && is_step(pid)))
    };
    process::all().filter(is_member).all(|pid| process::is_in_state(pid, &['S', 'Z']))
}

/// Returns the last lines of a log, without what looks like a credential.
pub(super) fn tail(log: &Path, lines: usize) -> String {
    let mut bytes = Vec::new();
    let read = File::open(log).and_then(|mut file| {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES_MAX)))?;
        file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)
    });
    if let Err(error) = read {
        return format!("there is no log: {error}");
    }
    let text = redact::text(&String::from_utf8_lossy(&bytes));
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
