//! Collects the masters' promises while the node's Lease cannot be renewed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::ClientTls;
use client::kube::Client;
use client::transport::request_once;
use component_base::Task;
use fencing::{Answer, PATH, Question};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Request;
use tokio::time::{sleep, timeout};
use tower::BoxError;

use super::{Fence, renewal};

/// The rest of a permit from which promises are collected. An ordinary election is over before that.
const ASK_BELOW: Duration = Duration::from_secs(10);
/// The pause between rounds, so that several fit into [`ASK_BELOW`].
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The time for a round, which includes TLS handshakes.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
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
        match task.report(read_status(&client).await) {
            Some(answer) => {
                fence.state.lock().voters = answer.voters;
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
        let now = fencing::now();
        let ending = fence
            .uids_where(|entry| !entry.permit.has_expired(now) && entry.permit.remaining(now) < ASK_BELOW);
        if !ending.is_empty() {
            // Silence extends nothing.
            let _ = timeout(ROUND_TIMEOUT, round(&fence)).await;
        }
        sleep(ROUND_INTERVAL).await;
    }
}

async fn round(fence: &Fence) {
    let Some(tls) = fence.node.config.fencing.tls.as_ref().map(|tls| tls.borrow().clone()) else { return };
    let voters = fence.state.lock().voters.clone();
    let sent = fencing::now();
    let mut answers: FuturesUnordered<_> = voters.into_values().map(|url| ask(&tls, url)).collect();
    let mut promised = BTreeSet::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(answer) if answer.is_promise => promised.insert(answer.member),
            Ok(_) | Err(_) => continue,
        };
        let mut state = fence.state.lock();
        if state.witnesses.are_blocked_by(&promised) {
            if let Err(error) = fence.extend(&mut state, sent) {
                fence.arming.fail(&error);
            }
            drop(state);
            tracing::info!(
                masters = promised.len(),
                "no quorum; fenced pods keep running on the masters' promises"
            );
            return;
        }
    }
}

async fn read_status(client: &Client) -> Result<Answer, BoxError> {
    let request = Request::post(PATH).body(serde_json::to_vec(&Question::Status)?)?;
    Ok(client.request(request).await?)
}

async fn ask(tls: &ClientTls, url: String) -> Result<Answer, BoxError> {
    let request = Request::post(url + PATH).body(serde_json::to_vec(&Question::Promise)?.into())?;
    let (_, body) = request_once(tls, None, request, ANSWER_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&body)?)
}
