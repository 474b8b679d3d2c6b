//! Collects the masters' promises while the node's Lease cannot be renewed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::kube::{self, Client};
use client::transport::request_once;
use component_base::{Task, env};
use fencing::{Answer, PATH, Question};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Request, StatusCode};
use tokio::time::{sleep, timeout};
use tower::BoxError;

use super::standing::{REMEDY, Standing};
use super::{Fence, renewal};

/// The rest of a permit from which promises are collected. An ordinary election is over before that.
const ASK_BELOW: Duration = Duration::from_secs(10);
/// The pause between rounds, so that several fit into [`ASK_BELOW`].
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The time for a round, which includes TLS handshakes.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the voters are read. Outdated ones are safe, and work while most of them remain.
const VOTERS_INTERVAL: Duration = Duration::from_secs(30);
/// Far more than the URLs of any cluster's masters.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// Keeps the list of voters up to date while the node has fenced pods. Never returns.
pub(crate) async fn follow_voters(fence: Arc<Fence>, client: Client, task: Task) {
    loop {
        if !fence.is_active() {
            task.succeed();
            fence.wait_until(|| fence.is_active()).await;
        }
        match task.report(ask_leader(&client, &Question::Status).await) {
            Some(answer) => {
                fence.set_voters(answer.voters);
                sleep(VOTERS_INTERVAL).await;
            }
            None => sleep(renewal::INTERVAL).await,
        }
    }
}

/// Extends the permits that are running out, if enough masters promise not to fence. Never returns.
pub(crate) async fn collect(fence: Arc<Fence>) {
    loop {
        fence.wait_until(|| fence.is_active()).await;
        let now = env::boot_time();
        let ending = fence
            .uids_where(|entry| !entry.permit.has_expired(now) && entry.permit.remaining(now) < ASK_BELOW);
        let has_lapsed = fence.state.lock().tenure.has_lapsed(now);
        if !ending.is_empty() && !has_lapsed {
            // Silence extends nothing.
            let _ = timeout(ROUND_TIMEOUT, round(&fence)).await;
        }
        sleep(ROUND_INTERVAL).await;
    }
}

/// Asks all voters once. The requests end with the round, so a late answer cannot count for a later one.
async fn round(fence: &Fence) {
    let sent = env::boot_time();
    let stamp = fence.draw_stamp();
    let (voters, question) = {
        let mut state = fence.state.lock();
        state.tenure.start_round(stamp);
        fence.save(&state);
        (state.voters.clone(), Question::PromiseTo(state.tenure.claim().clone()))
    };
    let mut answers: FuturesUnordered<_> =
        voters.into_values().map(|url| ask(fence, url, &question)).collect();
    let mut promised = BTreeSet::new();
    let mut refused = BTreeSet::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(answer) if answer.is_promise => promised.insert(answer.member),
            Ok(answer) if answer.has_rival => refused.insert(answer.member),
            Ok(_) | Err(_) => continue,
        };
        let mut state = fence.state.lock();
        if state.witnesses.are_decided_by(&promised) {
            fence.extend(&mut state, sent);
            tracing::info!(
                masters = promised.len(),
                "the masters have no quorum or no disk space; fenced pods keep running on their promises"
            );
            return;
        }
        // A master also refuses a delayed question that does not know of this host's own later renewal.
        let is_current = question == Question::PromiseTo(state.tenure.claim().clone());
        if is_current && state.witnesses.are_decided_by(&refused) {
            let reason =
                "another host runs as this node and holds its fence, so this clone runs no fenced pod";
            fence.standing.send_replace(Standing::Waiting(format!("{reason}; {REMEDY}")));
            fence.give_up(&mut state);
            tracing::error!(remedy = REMEDY, "{reason}");
            return;
        }
    }
}

/// Asks the master that `client` follows.
pub(super) async fn ask_leader(client: &Client, question: &Question) -> Result<Answer, BoxError> {
    let request = Request::post(PATH).body(serde_json::to_vec(question)?)?;
    match client.request(request).await {
        Err(kube::Error::Api(status)) if status.code == StatusCode::BAD_REQUEST => {
            let request = Request::post(PATH).body(serde_json::to_vec(&without_claim(question))?)?;
            Ok(client.request(request).await?)
        }
        answer => Ok(answer?),
    }
}

/// Asks the master at `url`, on a new connection.
pub(super) async fn ask(fence: &Fence, url: String, question: &Question) -> Result<Answer, BoxError> {
    let tls =
        fence.node.config.fencing.tls.as_ref().ok_or("the kubelet has no credentials")?.borrow().clone();
    let request = |question: &Question| -> Result<_, BoxError> {
        Ok(Request::post(format!("{url}{PATH}")).body(serde_json::to_vec(question)?.into())?)
    };
    let (status, mut body) = request_once(&tls, None, request(question)?, ANSWER_BYTES_MAX).await?;
    if status == StatusCode::BAD_REQUEST {
        (_, body) = request_once(&tls, None, request(&without_claim(question))?, ANSWER_BYTES_MAX).await?;
    }
    Ok(serde_json::from_slice(&body)?)
}

/// Returns the form of `question` for a master that has not been upgraded, and so rejects claims.
fn without_claim(question: &Question) -> Question {
    match question {
        Question::Status | Question::NodeStatus => Question::Status,
        Question::Promise | Question::PromiseTo(_) => Question::Promise,
    }
}
