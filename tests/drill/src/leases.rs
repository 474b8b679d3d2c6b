//! Records the intervals during which each master claims the leader lease.

use std::sync::Arc;
use std::time::Duration;

use checker::LeaseClaim;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::api::Api;
use crate::recorder::Recorder;
use crate::report::why;
use crate::traffic::Load;

const PERIOD: Duration = Duration::from_millis(15);
/// About the length of a lease, so that consecutive claims leave hardly any gap.
const PERIOD_MAX: Duration = Duration::from_millis(240);

/// Polls the leader endpoint of every master.
pub struct LeaseWatch {
    tasks: JoinSet<Vec<LeaseClaim>>,
    stop: CancellationToken,
}

impl LeaseWatch {
    /// Starts polling. The masters are numbered from `first_member` on.
    pub fn start(apis: &[Arc<Api>], first_member: u64, recorder: &Arc<Recorder>, load: Load) -> LeaseWatch {
        let stop = CancellationToken::new();
        let period = (PERIOD * load.slowdown()).min(PERIOD_MAX);
        let mut tasks = JoinSet::new();
        for (member, api) in (first_member..).zip(apis) {
            tasks.spawn(watch(api.clone(), member, period, recorder.clone(), stop.clone()));
        }
        LeaseWatch { tasks, stop }
    }

    /// Stops polling and returns all claims.
    pub async fn stop(self) -> Vec<LeaseClaim> {
        self.stop.cancel();
        self.tasks.join_all().await.concat()
    }
}

async fn watch(
    api: Arc<Api>,
    member: u64,
    period: Duration,
    recorder: Arc<Recorder>,
    stop: CancellationToken,
) -> Vec<LeaseClaim> {
    let mut claims: Vec<LeaseClaim> = Vec::new();
    let mut pause = period;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = period;
        let sent_at = recorder.now();
        let leader = api.leader().await;
        let received_at = recorder.now();
        let Some(leader) = leader.filter(|leader| leader.is_self) else { continue };
        // The holder is asked again before its claim ends, so that a long period leaves no gap between claims.
        pause = (Duration::from_millis(leader.expires_in_milliseconds) * 3 / 4).clamp(PERIOD, period);
        // The response was computed at some point between request and response. Record only the interval that
        // the claim covers in every case.
        let (from, until) = (received_at, sent_at + leader.expires_in_milliseconds * 1_000_000);
        if from > until {
            continue;
        }
        if claims.last().is_none_or(|last| last.term != leader.term) {
            let text = format!("{} holds the leader lease in term {}", leader.holder, leader.term);
            recorder.step(text, why::LEASE);
        }
        match claims.last_mut() {
            Some(last) if last.term == leader.term && last.until >= from => {
                last.until = last.until.max(until)
            }
            _ => claims.push(LeaseClaim { member, term: leader.term, from, until }),
        }
    }
    claims
}
