//! Starts and stops the enforcer. It is not a supervised process, because it must outlive the worker.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use component_base::env;
use component_base::process::KILL_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::files::{Heartbeat, Orders};
use crate::config::FencingConfig;
use crate::host::FenceHost;

/// The time after which an enforcer that does not respond has failed, so that renewals list no pods.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The age of its heartbeat at which an enforcer is replaced. It has missed 25 passes by then.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// Adds little to the start of a pod.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Succeeds once an enforcer follows the orders that were written by `ordered_at`. Starts one if necessary.
pub(super) async fn ensure_running(
    host: &dyn FenceHost,
    config: &FencingConfig,
    ordered_at: Duration,
) -> io::Result<()> {
    let dir = &config.state_dir;
    let log = dir.join("enforcer.log");
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut has_started = false;
    while Instant::now() < deadline {
        let now = env::boot_time();
        match running(host, dir)? {
            Some(heartbeat) if now > heartbeat.read_at + STALLED_AFTER => {
                host.kill_enforcer(heartbeat.pid);
            }
            Some(heartbeat) if heartbeat.read_at < ordered_at => {}
            Some(Heartbeat { problem: Some(problem), .. }) => return Err(io::Error::other(problem)),
            Some(_) => return Ok(()),
            None if has_started => {}
            None => {
                let pid = host.start_enforcer(dir, &log).await?;
                tracing::info!(pid, "started fence enforcer");
                has_started = true;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(io::Error::other(format!("the fence enforcer does not respond; see {}", log.display())))
}

/// Makes the enforcer kill its pods and exit, and removes its directory.
pub(crate) async fn teardown(host: &dyn FenceHost, config: &FencingConfig) -> io::Result<()> {
    let dir = &config.state_dir;
    if !dir.exists() {
        return Ok(());
    }
    Orders::revoke(dir)?;
    let deadline = Instant::now() + KILL_TIMEOUT;
    while running(host, dir)?.is_some() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    fs::remove_dir_all(dir)?;
    // The parent is empty unless it also has the state of a managed containerd.
    let _ = dir.parent().map(fs::remove_dir);
    Ok(())
}

/// Returns the last heartbeat if its process still exists.
fn running(host: &dyn FenceHost, dir: &Path) -> io::Result<Option<Heartbeat>> {
    let Some(heartbeat) = Heartbeat::read(dir)? else { return Ok(None) };
    Ok(host.is_enforcer(heartbeat.pid, dir).then_some(heartbeat))
}
