//! Metrics of API requests. The upstream counterpart is `k8s.io/component-base/metrics/prometheus/restclient`.

use http::{Method, Request, Response};
use tokio::time::Instant;

use crate::metrics::{Counter, Histogram, Metric};

static REQUESTS: Metric<Counter, 3> =
    Metric::new("rest_client_requests", "API requests.", ["code", "host", "method"], Counter::default);
static DURATION: Metric<Histogram, 2> = Metric::new(
    "rest_client_request_duration_seconds",
    "Time until the response to an API request starts.",
    ["host", "verb"],
    || Histogram::new([0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0]),
);

/// Measures one request.
pub(crate) struct RequestTimer {
    host: String,
    method: Method,
    started: Instant,
}

impl RequestTimer {
    pub(crate) fn start<B>(host: &str, request: &Request<B>) -> RequestTimer {
        RequestTimer { host: host.to_owned(), method: request.method().clone(), started: Instant::now() }
    }

    pub(crate) fn finish<B, E>(self, result: &Result<Response<B>, E>) {
        let status = result.as_ref().ok().map(Response::status);
        let code = status.as_ref().map_or("<error>", |status| status.as_str());
        REQUESTS.with([code, &self.host, self.method.as_str()]).inc();
        DURATION.with([&self.host, self.method.as_str()]).observe(self.started.elapsed().as_secs_f64());
    }
}
