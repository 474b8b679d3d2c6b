//! Ties a process to its parent.

use std::io;
use std::os::unix::process::parent_id;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

/// The parent is polled because the kernel's parent death signal follows the thread that started this process, which
/// Go and Java may end at any time.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a future that completes when this process is asked to stop or its present parent has ended.
pub(crate) fn ended() -> io::Result<impl Future<Output = ()>> {
    let parent = parent_id();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        while parent_id() == parent {
            tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                _ = hangup.recv() => return,
                () = tokio::time::sleep(PARENT_POLL_INTERVAL) => {}
            }
        }
    })
}
