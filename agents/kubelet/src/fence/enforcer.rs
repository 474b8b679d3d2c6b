//! The enforcer: a process that kills the cgroups of pods whose permits have expired. It needs neither the worker,
//! the runtime nor the network, and logs nothing, since a log can block.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use nix::libc;
use tokio::signal::unix::{SignalKind, signal};

use super::files::{Heartbeat, Orders, failed_to};
use super::watchdog::Watchdog;
use crate::cgroups;

/// The interval between passes. It comes out of the margin, and delays the start of a fenced pod.
const INTERVAL: Duration = Duration::from_millis(200);

/// Follows the orders in `dir` until they have no pods. If they disappear, all permits count as expired. SIGTERM
/// takes effect only once no fenced pod has a process.
pub async fn run(dir: &Path) -> io::Result<()> {
    let lock = File::open(dir).map_err(failed_to("open", dir))?;
    lock.try_lock().map_err(io::Error::from).map_err(failed_to("lock", dir))?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut is_stopping = false;
    protect_process();
    let mut enforcer = Enforcer::default();
    loop {
        let read_at = fencing::now();
        let read = enforcer.read_orders(dir);
        let has_survivors = enforcer.kill_expired();
        if enforcer.orders.pods.is_empty()
            || ((is_stopping || enforcer.is_revoked) && enforcer.seal_if_idle())
        {
            return read.and(enforcer.watchdog.close());
        }
        let fed =
            if has_survivors { Ok(()) } else { enforcer.watchdog.feed(enforcer.orders.watchdog.as_deref()) };
        let problem = read.and(fed).err().map(|error| error.to_string());
        // The worker notices a missing heartbeat.
        let _ = Heartbeat { pid: std::process::id().cast_signed(), read_at, problem }.write(dir);
        if tokio::time::timeout(INTERVAL, terminate.recv()).await.is_ok() {
            is_stopping = true;
        }
    }
}

#[derive(Default)]
struct Enforcer {
    /// The last orders that could be read.
    orders: Orders,
    is_revoked: bool,
    /// The pods that had a permit in the previous pass.
    permitted: BTreeSet<String>,
    watchdog: Watchdog,
}

impl Enforcer {
    fn read_orders(&mut self, dir: &Path) -> io::Result<()> {
        let orders = Orders::read(dir)?;
        self.is_revoked = orders.is_none();
        if let Some(orders) = orders {
            self.orders = orders;
        }
        Ok(())
    }

    /// Kills the pods without a permit, and returns whether any of them still has a process.
    fn kill_expired(&mut self) -> bool {
        let permitted_before = std::mem::take(&mut self.permitted);
        let mut has_survivors = false;
        for (uid, order) in &self.orders.pods {
            if self.is_revoked || order.permit.has_expired(fencing::now()) {
                for cgroup in &order.cgroups {
                    // The runtime may still be working on a start that was requested in time.
                    cgroups::seal(cgroup);
                    cgroups::kill_processes(cgroup);
                    has_survivors |= cgroups::is_used(cgroup);
                }
                continue;
            }
            if !permitted_before.contains(uid) {
                order.cgroups.iter().for_each(|cgroup| cgroups::unseal(cgroup));
            }
            self.permitted.insert(uid.clone());
        }
        has_survivors
    }

    /// If no pod has a process, keeps it so until the next enforcer starts, and returns true.
    fn seal_if_idle(&self) -> bool {
        let all = || self.orders.pods.values().flat_map(|order| &order.cgroups);
        if all().any(|cgroup| cgroups::is_used(cgroup)) {
            return false;
        }
        all().for_each(|cgroup| cgroups::seal(cgroup));
        true
    }
}

/// Keeps this process running when the worker's service is frozen, or the host is short of CPU or memory, as far as
/// its privileges allow. It inherits the worker's OOM score.
#[allow(unsafe_code, reason = "nix lacks setpriority and MCL_ONFAULT")]
fn protect_process() {
    cgroups::move_to_root();
    // Under this name, it survives a signal to all processes that are called xebec.
    let _ = nix::sys::prctl::set_name(c"fence-enforcer");
    // SAFETY: neither call takes a pointer or changes the contents of memory.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, -20);
        libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT);
    }
}
