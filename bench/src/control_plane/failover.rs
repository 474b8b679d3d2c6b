//! The failover workload of `xebec bench scale`: kills the lease holder and measures the recovery.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use futures::future::select_all;
use serde_json::json;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::client::Client;
use super::hollow_node::Fleet;
use super::meter::{Interval, Meter, Outcomes};

/// The interval at which the benchmark's own client polls for the lease holder.
const LEADER_POLL: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for resumed watches to report that their resourceVersion has expired.
const SETTLE: Duration = Duration::from_secs(3);
const WRITE_OBJECTIVE: Duration = Duration::from_secs(1);
const WATCH_OBJECTIVE: Duration = Duration::from_secs(10);

/// Keeps `client` and its clones on the lease holder.
pub(super) async fn follow_holder(client: &Client) -> ! {
    loop {
        sleep(LEADER_POLL).await;
        client.switch_to_holder().await;
    }
}

/// Runs `command` and measures the recovery from its start. The write that is timed is a patch of `pod`.
pub(super) async fn run(
    client: &Client,
    meter: &mut Meter,
    fleet: &Fleet,
    command: &str,
    pod: &str,
) -> Result<()> {
    let holder = client.switch_to_holder().await.context("no master holds the lease")?;
    meter.forget_processes();
    fleet.lists.store(0, Ordering::Relaxed);
    let intervals = ["failover: first write", "failover: resume watches"].map(Interval::in_background);
    let ([write_interval, watch_interval], killed) = (intervals, Instant::now());
    let environment = [("HOLDER_NAME", &holder.holder), ("HOLDER_URL", &holder.url)];
    let status = Command::new("sh").args(["-c", command]).envs(environment).status().await?;
    ensure!(status.success(), "the --failover command failed: {status}");

    let written = timeout(RECOVERY_TIMEOUT, first_write(client, pod)).await;
    let (write_time, mut outcomes) = (killed.elapsed(), Outcomes::default());
    let is_unchanged = client.leader().await.is_ok_and(|leader| leader.term == holder.term);
    ensure!(written.is_err() || !is_unchanged, "the --failover command did not stop {}", holder.holder);
    let text = if written.is_ok() { "writes resumed after" } else { "writes had not resumed after" };
    outcomes.record(written.map(|()| write_time).context("no write succeeded"));
    meter.stop(write_interval, outcomes)?;
    meter.verdict(
        write_time <= WRITE_OBJECTIVE,
        &format!("{text} {write_time:.2?} (objective {WRITE_OBJECTIVE:?})"),
    );

    let resumed = || -> Vec<Option<Duration>> {
        let slowest = |watches: &BTreeMap<String, (u64, Instant)>| {
            if watches.values().any(|(term, _)| *term == holder.term) {
                return None;
            }
            watches.values().map(|(_, at)| at.duration_since(killed)).max()
        };
        fleet.watches.lock().iter().map(slowest).collect()
    };
    while resumed().contains(&None) && killed.elapsed() < RECOVERY_TIMEOUT {
        sleep(LEADER_POLL).await;
    }
    sleep(SETTLE).await;
    let (times, relists, mut outcomes) =
        (resumed(), fleet.lists.load(Ordering::Relaxed), Outcomes::default());
    times.iter().for_each(|time| outcomes.record(time.context("a node lacks a watch on the new holder")));
    (0..relists).for_each(|_| outcomes.record(Err(anyhow!("a node had to relist"))));
    meter.stop(watch_interval, outcomes)?;
    let (count, last) =
        (times.iter().flatten().count(), times.iter().flatten().max().copied().unwrap_or_default());
    meter.verdict(
        count == times.len() && last <= WATCH_OBJECTIVE && relists == 0,
        &format!(
            "{count} of {} nodes resumed their watches within {last:.2?} (objective {WATCH_OBJECTIVE:?}); {relists} relists",
            times.len()
        ),
    );
    Ok(())
}

/// Retries a write on all masters until one accepts it. Finding the holder first would time the polls of the dead one.
async fn first_write(client: &Client, pod: &str) {
    let path = client.namespaced(&format!("pods/{pod}"));
    let patch = json!({"metadata": {"annotations": {"n": "failover"}}});
    let write = async |master: Client| {
        while master.patch(&path, &patch).await.is_err() {
            sleep(POLL).await;
        }
    };
    select_all(client.each_master().map(|master| Box::pin(write(master)))).await;
}
