//! Running as a systemd service: readiness notification for `Type=notify` (sd_notify(3)), and the journal.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The environment variable that names systemd's socket.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports that this process is serving. Does nothing outside systemd.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os(NOTIFY_SOCKET).filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, "READY=1") {
        tracing::warn!(%error, ?socket, "failed to notify systemd");
    }
}

/// Returns whether standard output goes to the journal, where secrets do not belong; see systemd.exec(5).
pub fn is_stdout_journal() -> bool {
    is_journal("/proc/self/fd/1")
}

/// Returns whether standard error goes to the journal.
pub fn is_stderr_journal() -> bool {
    is_journal("/proc/self/fd/2")
}

fn is_journal(descriptor: &str) -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    std::fs::metadata(descriptor).is_ok_and(|file| stream == format!("{}:{}", file.dev(), file.ino()))
}

/// Returns whether systemd is shutting the host down. Returns false on a host without systemd.
pub async fn is_host_stopping() -> bool {
    let state =
        tokio::process::Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    match tokio::time::timeout(SYSTEMCTL_TIMEOUT, state).await {
        Ok(Ok(output)) => output.stdout.trim_ascii() == b"stopping",
        _ => false,
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<usize> {
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)
}
