//! What happens when a request ends before its response: its client hangs up, or it times out. The upstream
//! counterparts are the request's context and `finisher.FinishRequest`.
//!
//! Work that has proposed nothing to the store is dropped at once, and can no longer propose. A proposed write
//! cannot be withdrawn, so its handler keeps its seats and locks and runs to its end. Either way the request
//! leaves through the filter chain, which gives it its audit event and its metrics.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use apimachinery::ApiError;
use axum::body::Body;
use futures::future::BoxFuture;
use http::Response;
use registry::Proposals;
use tokio::sync::Notify;

use crate::request::info::RequestInfo;
use crate::response::HandlerResult;
use crate::state::ServerState;

/// Maximum time that a write is carried on after the end of its request. The store decides a proposal within 8 s,
/// and the rest is for encoding the response, which may call a conversion webhook.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that a request's handler shares with whatever ends the request.
#[derive(Debug, Default)]
pub(super) struct Lifetime {
    pub(super) proposals: Arc<Proposals>,
    is_hung_up: AtomicBool,
    hang_up: Notify,
}

impl Lifetime {
    /// Returns whether the client has stopped waiting for the response.
    pub(super) fn is_hung_up(&self) -> bool {
        self.is_hung_up.load(Ordering::Acquire)
    }

    /// Runs `work` until the client hangs up. Fails with 504, as upstream does, if `work` is dropped.
    pub(super) async fn until_hang_up(
        &self,
        server: &ServerState,
        info: &RequestInfo,
        mut work: BoxFuture<'_, HandlerResult>,
    ) -> HandlerResult {
        tokio::select! {
            biased;
            () = self.hang_up.notified() => {}
            result = &mut work => return result,
        }
        let result = self.complete_writes(server, info, work).await;
        result.unwrap_or_else(|| {
            Err(ApiError::timeout("request did not complete before the client hung up", 0))
        })
    }

    /// Runs `work` for at most `timeout`, and beyond that only to complete a write. Fails with 504 if `work` is
    /// dropped.
    pub(super) async fn until_timeout(
        &self,
        server: &ServerState,
        info: &RequestInfo,
        timeout: Duration,
        mut work: BoxFuture<'_, HandlerResult>,
    ) -> HandlerResult {
        if !timeout.is_zero()
            && let Ok(result) = tokio::time::timeout(timeout, &mut work).await
        {
            return result;
        }
        let result = self.complete_writes(server, info, work).await;
        result.unwrap_or_else(|| {
            Err(ApiError::timeout("request did not complete within the allotted timeout", 0))
        })
    }

    /// Ends the request. Returns the result of `work` if it had to be carried to its end.
    async fn complete_writes(
        &self,
        server: &ServerState,
        info: &RequestInfo,
        work: BoxFuture<'_, HandlerResult>,
    ) -> Option<HandlerResult> {
        self.proposals.close();
        let nothing_left = async {
            let tally = self.proposals.settled().await;
            // Only the response is left of a write that was applied, unless it is one of many.
            if tally.applied > 0 && info.verb != "deletecollection" {
                tokio::time::sleep(COMPLETION_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            _ = tokio::time::timeout(COMPLETION_TIMEOUT, nothing_left) => None,
            result = work => Some(result),
            () = server.tasks.abort.cancelled() => None,
        }
    }
}

/// The future of a response. Its connection polls it, so that a request needs no task of its own. If it is dropped
/// early, the request is told that its client has hung up, and a task of the server finishes it.
pub(super) struct Exchange<'a> {
    server: &'a ServerState,
    lifetime: Arc<Lifetime>,
    /// `None` once it has completed or panicked.
    work: Option<BoxFuture<'static, Response<Body>>>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        server: &'a ServerState,
        lifetime: Arc<Lifetime>,
        work: BoxFuture<'static, Response<Body>>,
    ) -> Exchange<'a> {
        Exchange { server, lifetime, work: Some(work) }
    }
}

impl Future for Exchange<'_> {
    type Output = Response<Body>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Response<Body>> {
        let mut work = self.work.take().expect("invariant: a future is not polled after its end");
        let polled = work.as_mut().poll(context);
        if polled.is_pending() {
            self.work = Some(work);
        }
        polled
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        let Lifetime { proposals, is_hung_up, hang_up } = &*self.lifetime;
        proposals.close();
        is_hung_up.store(true, Ordering::Release);
        hang_up.notify_one();
        let tally = proposals.tally();
        let has_written = tally.pending + tally.applied + tally.indeterminate > 0;
        let work = Box::pin(async move { drop(work.await) });
        if has_written {
            self.server.abandoned.finish_write(work);
        } else {
            self.server.abandoned.finish(work);
        }
    }
}
