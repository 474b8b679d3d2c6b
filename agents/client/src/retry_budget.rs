//! The retry budget, which every request of an agent passes through (ADR 34). client-go has a fixed rate limit instead.
//!
//! Callers retry on their own schedules, so a **retry** is recognized here: it has the method and path of a request that
//! the server has recently refused with 429 or 507. A retry is sent only after `Retry-After`, and only if the client has
//! a token for it. Otherwise the caller gets the server's last response again, at once. Nothing waits here, so the refused
//! requests of one namespace cannot occupy the workers that serve all namespaces.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use component_base::env;
use futures::future::BoxFuture;
use http::header::RETRY_AFTER;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Either, Full};
use kube::client::Body;
use parking_lot::Mutex;
use tokio::time::Instant;
use tower::{BoxError, Service};

use crate::metrics::{Counter, Metric};

/// The retries that a client may send in a burst.
const TOKENS_MAX: f64 = 10.0;
/// The rate of retries while all requests are refused. It is low because every node has a budget of its own.
const TOKENS_PER_SECOND: f64 = 0.5;
const TOKENS_PER_ACCEPTED_REQUEST: f64 = 0.1;
/// An accepted retry earns more than it has cost, so retries double with each round trip once the server has recovered.
const TOKENS_PER_ACCEPTED_RETRY: f64 = 2.0;
/// A webhook can ask for any delay.
const RETRY_AFTER_SECONDS_MAX: u64 = 30;
/// The longest that a lack of tokens delays a retry. Requests that are refused forever may take all tokens.
const TOKEN_WAIT_MAX: Duration = Duration::from_secs(20);
/// Limits on the refusals that are remembered. Only the callers' backoff slows the retries of any others.
const REFUSALS_MAX: usize = 1024;
const REFUSAL_BYTES_MAX: usize = 2048;
/// The paths of node heartbeats and of fencing. Holding these back could stop a healthy node's pods.
const EXEMPT_PATHS: [&str; 2] = ["/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases", "/xebec/"];

static HELD_BACK: Metric<Counter, 0> = Metric::new(
    "xebec_client_retries_held_back",
    "Retries of refused requests that were not sent.",
    [],
    Counter::default,
);

/// Returns whether a status code says that the server is overloaded or full.
pub fn is_refusal(code: u16) -> bool {
    code == StatusCode::TOO_MANY_REQUESTS || code == StatusCode::INSUFFICIENT_STORAGE
}

/// Returns the delay that a refusal asks for, lengthened at random so that clients do not return together.
pub(crate) fn retry_after<B>(response: &Response<B>) -> Duration {
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let asked = Duration::from_secs(seconds.unwrap_or(1).min(RETRY_AFTER_SECONDS_MAX));
    asked.mul_f64(1.0 + env::rng().f64() / 2.0)
}

/// The method and the path of a request.
type RequestKey = (Method, String);

struct Refusal {
    status: StatusCode,
    body: Bytes,
    retry_at: Instant,
}

impl Refusal {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.retry_at + TOKEN_WAIT_MAX
    }
}

struct Budget {
    tokens: f64,
    refilled_at: Instant,
    refusals: HashMap<RequestKey, Refusal>,
}

impl Budget {
    /// Returns the refusal to repeat if the request must not be sent. A retry that may be sent takes a token.
    fn hold_back(&mut self, key: &RequestKey, now: Instant) -> Option<&Refusal> {
        self.earn((now - self.refilled_at).as_secs_f64() * TOKENS_PER_SECOND);
        self.refilled_at = now;
        let refusal = self.refusals.get(key).filter(|refusal| refusal.is_recent(now))?;
        if now < refusal.retry_at || self.tokens < 1.0 {
            return Some(refusal);
        }
        self.tokens -= 1.0;
        None
    }

    fn record_acceptance(&mut self, key: &RequestKey) {
        match self.refusals.remove(key) {
            Some(_) => self.earn(TOKENS_PER_ACCEPTED_RETRY),
            None => self.earn(TOKENS_PER_ACCEPTED_REQUEST),
        }
    }

    fn record_refusal(&mut self, key: RequestKey, refusal: Refusal, now: Instant) {
        self.refusals.retain(|other, earlier| *other != key && earlier.is_recent(now));
        let is_exempt = EXEMPT_PATHS.iter().any(|prefix| key.1.starts_with(prefix));
        if !is_exempt && self.refusals.len() < REFUSALS_MAX && refusal.body.len() <= REFUSAL_BYTES_MAX {
            self.refusals.insert(key, refusal);
        }
    }

    fn earn(&mut self, tokens: f64) {
        self.tokens = TOKENS_MAX.min(self.tokens + tokens);
    }
}

/// A service whose requests share one retry budget.
pub(crate) struct Budgeted<S> {
    service: S,
    budget: Arc<Mutex<Budget>>,
}

impl<S> Budgeted<S> {
    pub(crate) fn new(service: S) -> Budgeted<S> {
        let budget = Budget { tokens: TOKENS_MAX, refilled_at: Instant::now(), refusals: HashMap::new() };
        Budgeted { service, budget: Arc::new(Mutex::new(budget)) }
    }
}

impl<S, B> Service<Request<Body>> for Budgeted<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Either<B, Full<Bytes>>>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.service.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let key = (request.method().clone(), request.uri().path().to_owned());
        if let Some(refusal) = self.budget.lock().hold_back(&key, Instant::now()) {
            HELD_BACK.with([]).inc();
            let mut response = Response::new(Either::Right(Full::new(refusal.body.clone())));
            *response.status_mut() = refusal.status;
            return Box::pin(std::future::ready(Ok(response)));
        }
        let (response, budget) = (self.service.call(request), self.budget.clone());
        Box::pin(async move {
            let response = response.await.map_err(Into::into)?;
            if !is_refusal(response.status().as_u16()) {
                budget.lock().record_acceptance(&key);
                return Ok(response.map(Either::Left));
            }
            let retry_at = Instant::now() + retry_after(&response);
            let (head, body) = response.into_parts();
            let body = body.collect().await.map_err(Into::into)?.to_bytes();
            // A clone of the body would keep the connection's whole read buffer alive.
            let refusal = Refusal { status: head.status, body: Bytes::copy_from_slice(&body), retry_at };
            budget.lock().record_refusal(key, refusal, Instant::now());
            Ok(Response::from_parts(head, Either::Right(Full::new(body))))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::atomic::{AtomicU16, AtomicUsize};

    use tokio::time::sleep;

    use super::*;

    /// A client, and its server that responds with `status` and `Retry-After: 2`.
    struct Fixture {
        client: kube::Client,
        status: Arc<AtomicU16>,
        received: Arc<AtomicUsize>,
    }

    impl Fixture {
        fn new(status: u16) -> Fixture {
            let (status, received) = (Arc::new(AtomicU16::new(status)), Arc::new(AtomicUsize::new(0)));
            let (code, count) = (status.clone(), received.clone());
            let server = tower::service_fn(move |_: Request<Body>| {
                count.fetch_add(1, Relaxed);
                let response = Response::builder().status(code.load(Relaxed)).header(RETRY_AFTER, 2);
                std::future::ready(response.body(Body::from(b"the reason".to_vec())))
            });
            Fixture { client: crate::in_process::client(server, None), status, received }
        }

        /// Returns whether a request reaches the server.
        async fn is_sent(&self, path: &str) -> bool {
            let request = Request::put(path).body(Body::empty()).expect("a request");
            let response = self.client.send(request).await.expect("a response");
            assert_eq!(response.into_body().collect_bytes().await.expect("a body"), "the reason");
            self.received.swap(0, Relaxed) == 1
        }

        /// Makes 100 different requests, and counts those that reach the server.
        async fn round(&self) -> usize {
            let mut sent = 0;
            for index in 0..100 {
                sent += usize::from(self.is_sent(&format!("/{index}")).await);
            }
            sent
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_wait_and_are_limited_until_the_server_recovers() {
        for code in [429, 507] {
            let fixture = Fixture::new(code);
            assert_eq!(fixture.round().await, 100, "first attempts");
            sleep(Duration::from_millis(1999)).await;
            assert_eq!(fixture.round().await, 0, "before Retry-After");
            sleep(Duration::from_secs(2)).await;
            assert_eq!(fixture.round().await, 10, "the burst");
            sleep(Duration::from_secs(4)).await;
            assert_eq!(fixture.round().await, 2, "the steady rate");
            fixture.status.store(200, Relaxed);
            sleep(Duration::from_secs(3)).await;
            assert_eq!(fixture.round().await, 100, "after the recovery");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn empty_budget_spares_new_requests_and_renewals_and_starves_no_retry() {
        let fixture = Fixture::new(429);
        let mut retries = 0;
        for second in 0..30 {
            fixture.round().await;
            assert!(fixture.is_sent(&format!("/new/{second}")).await);
            assert!(
                fixture.is_sent("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n").await
            );
            assert!(fixture.is_sent("/xebec/v1/fencing").await);
            retries += usize::from(fixture.is_sent("/new/0").await);
            sleep(Duration::from_secs(1)).await;
        }
        assert!(retries > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn errors_of_a_failover_delay_nothing() {
        let fixture = Fixture::new(503);
        assert_eq!([fixture.round().await, fixture.round().await], [100, 100]);
    }
}
