//! The virtual IP, which follows the leader lease. The closest counterpart is kube-vip in ARP mode.
//!
//! Safety never depends on it: any master may serve any request, so a client that still reaches the previous
//! holder is served or fails. The address has a lifetime, so the kernel takes it from a killed or paused process.

use std::sync::Arc;
use std::time::Duration;

use component_base::{Impact, Job, Task, Tasks};
use lease_duties::virtual_ip::{Action, Claim};
use store::StoreHandle;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::host::VirtualIpMechanism;

const LIFETIME: Duration = Duration::from_secs(2);
const STALL_TIME: Duration = Duration::from_secs(10);

const JOB: Job = Job::new(
    "virtual-ip",
    Impact::Degraded,
    "check the link of --vip; the masters' own addresses still work",
)
.with_grace(LIFETIME);

/// Holds the virtual IP while this master holds the leader lease. It is released when `tasks` stop.
pub(crate) fn start(mechanism: Box<dyn VirtualIpMechanism>, store: StoreHandle, tasks: &Tasks) {
    let mechanism = Arc::new(Mutex::new(mechanism));
    tasks.spawn(JOB, move |task| follow_lease(mechanism.clone(), store.clone(), task));
}

async fn follow_lease(mechanism: Arc<Mutex<Box<dyn VirtualIpMechanism>>>, store: StoreHandle, task: Task) {
    let mut mechanism = mechanism.lock().await;
    let mut changes = store.leader_lease_changes();
    let mut claim = Claim::default();
    let origin = Instant::now();
    loop {
        let lease = store.leader_lease();
        match claim.observe(lease.as_ref(), origin.elapsed()) {
            Some(Action::Hold(term)) => {
                task.report(
                    task.expect_within(STALL_TIME, "the kernel", mechanism.hold(term.0, LIFETIME)).await,
                );
            }
            Some(Action::Release) => {
                // The address expires by itself, so a failure does not last.
                task.report(mechanism.release().await);
                task.succeed();
            }
            None => {}
        }
        let pause = claim.pause(lease.as_ref(), origin.elapsed());
        tokio::select! {
            () = task.stopping() => break,
            Ok(()) = changes.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    if claim.is_held() {
        task.report(mechanism.release().await);
    }
}
