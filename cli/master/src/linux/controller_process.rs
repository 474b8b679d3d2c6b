//! Starts and confines the controller process on Linux.
//!
//! The process's standard input is one end of a socket pair, over which it receives the CA and then speaks
//! HTTP/2 to the master. The pair has no address, so holding it is the credential. Standard output is the
//! journal of [`client::quarantine`].

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use client::quarantine;
use cluster::pki::x509::CertKeyPair;
use cluster::process::current_thread_runtime;
use component_base::process::{Child, Launch, Pid};
use nix::sys::memfd::{MFdFlags, memfd_create};
use rustix::process::{
    Resource, Rlimit, Signal, set_parent_process_death_signal, setpriority_process, setrlimit,
};
use tokio::runtime::Handle;
use transport::Stream;

use super::runtimes::{AGENTS_PRIORITY, AGENTS_THREAD};
use crate::agents::child::serve;
use crate::agents::protocol::Settings;
use crate::host::ControllerProcess;

/// The environment variable that holds the [`Settings`] as JSON.
const SETTINGS_VARIABLE: &str = "XEBEC_CONTROLLER_SETTINGS";
/// The address space that the allocator may reserve without using it.
const RESERVED_BYTES: u64 = 2 << 30;

/// Starts the process, whose connection `runtime` will serve.
pub(super) async fn start(
    settings: &Settings,
    ca: &CertKeyPair,
    runtime: &Handle,
) -> io::Result<ControllerProcess> {
    let journal = File::from(memfd_create(c"journal", MFdFlags::MFD_CLOEXEC)?);
    let (ours, theirs) = UnixStream::pair()?;
    send_ca(&ours, ca)?;
    // The link names this release even after an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(std::env::args_os().next().unwrap_or_default())
        .arg("controllers")
        .arg(settings.master.dir.join(""))
        .env(SETTINGS_VARIABLE, serde_json::to_string(settings)?)
        .stdin(OwnedFd::from(theirs))
        .stdout(journal.try_clone()?);
    let connection = register(ours, runtime)?;
    let child = Child::spawn(Launch { command, log: None, pid_file: None }).await?;
    Ok(ControllerProcess { child, connection, journal: Some(journal) })
}

/// Runs the controller process of the master that started it. Returns only on failure.
pub fn run() -> Result<()> {
    let settings = std::env::var(SETTINGS_VARIABLE).context("only a master starts this command")?;
    let settings: Settings = serde_json::from_str(&settings)?;
    confine(settings.memory_limit)?;
    quarantine::set_journal(io::stdout().as_fd().try_clone_to_owned()?.into());
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let ca = receive_ca(&socket).context("failed to receive the CA from the master")?;
    let runtime = current_thread_runtime()?;
    runtime.block_on(serve(settings, ca, register(socket, runtime.handle())?))
}

/// Ties this process to its master and makes it the first to yield CPU and memory.
fn confine(memory_limit: u64) -> Result<()> {
    // If the master is already dead, the first heartbeat fails instead.
    set_parent_process_death_signal(Some(Signal::KILL)).context("failed to set the parent death signal")?;
    // The master enforces the limit by polling. This stops an allocation that is too fast for that.
    let data = Some(memory_limit.saturating_mul(2).saturating_add(RESERVED_BYTES));
    let results = [
        (
            "RLIMIT_DATA",
            setrlimit(Resource::Data, Rlimit { current: data, maximum: data }).map_err(Into::into),
        ),
        ("priority", setpriority_process(None, AGENTS_PRIORITY).map_err(Into::into)),
        ("name", nix::sys::prctl::set_name(c"xebec-control").map_err(Into::into)),
        ("oom_score_adj", std::fs::write("/proc/self/oom_score_adj", "1000")),
    ];
    for (attribute, result) in results {
        if let Err(error) = result {
            tracing::debug!(attribute, %error, "failed to set process attribute");
        }
    }
    Ok(())
}

fn register(socket: UnixStream, runtime: &Handle) -> io::Result<Stream> {
    let _context = runtime.enter();
    socket.set_nonblocking(true)?;
    Ok(Box::new(tokio::net::UnixStream::from_std(socket)?))
}

/// Returns the anonymous resident memory of a process in bytes.
pub(super) fn memory_of(pid: Pid) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    kibibytes.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// See [`crate::host::MasterHost::starvation_of`].
pub(super) fn starvation_of(pid: Pid) -> Duration {
    let mut total = run_queue_time(Path::new(&format!("/proc/{pid}"))).unwrap_or_default();
    for thread in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let thread = thread.path();
        if fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.trim_end() == AGENTS_THREAD) {
            total += run_queue_time(&thread).unwrap_or_default();
        }
    }
    total
}

/// Returns the time that the thread with this directory in `/proc` has spent waiting for a CPU.
fn run_queue_time(thread: &Path) -> Option<Duration> {
    let statistics = fs::read_to_string(thread.join("schedstat")).ok()?;
    Some(Duration::from_nanos(statistics.split_whitespace().nth(1)?.parse().ok()?))
}

/// Sends the CA as JSON after its 32-bit length, which fits in the socket's buffer. The process thus reads no file,
/// and can start while the PKI directory hangs.
fn send_ca(mut socket: &UnixStream, ca: &CertKeyPair) -> io::Result<()> {
    let json = serde_json::to_vec(ca)?;
    socket.write_all(&u32::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes())?;
    socket.write_all(&json)
}

/// Receives what [`send_ca`] sent.
fn receive_ca(mut socket: &UnixStream) -> io::Result<CertKeyPair> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut json = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}
