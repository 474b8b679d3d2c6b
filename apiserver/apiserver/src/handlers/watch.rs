//! GET with `watch`: events, one a line, until the client leaves, the time is up or the server stops.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use apimachinery::selector::FieldSelector;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path};
use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, Stream};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use jiff::Timestamp;
use registry::options::{WatchFrom, WatchOptions, parse_resource_version};
use registry::watch::BOOKMARK_INTERVAL;
use registry::{ApiWatch, ReadAt};
use store_api::Revision;
use tokio_util::sync::CancellationToken;

use super::{Resource, get};
use crate::encode::{self, Encoder};
use crate::request_info::Query;
use crate::response::Answer;

/// Asks for bookmarks as soon as the store has moved on. Agents of a master send it: a new holder of
/// the leader lease acts only when its caches are known to be current, quiet kinds included.
const EAGER_BOOKMARKS: HeaderName = HeaderName::from_static("xebec-eager-bookmarks");
const EAGER_BOOKMARK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest that a watch may last, a year: no clock reaches as far as a client can ask for.
const SECONDS_MAX: u64 = 365 * 24 * 3600;
/// What is ready is sent together, up to about this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

pub(super) async fn watch(resource: &Resource<'_>) -> Answer {
    let encoder = Encoder::new(resource.call, resource.kind)?;
    let eager = resource.call.headers.contains_key(EAGER_BOOKMARKS);
    let every = if eager { EAGER_BOOKMARK_INTERVAL } else { BOOKMARK_INTERVAL };
    let mut options = watch_options(&resource.call.query, every)?;
    select_name(&mut options.fields, resource.name())?;
    let server = resource.server;
    let watch = server.registry.watch(resource.kind, resource.namespace(), &options).await?;
    let lines = Lines {
        watch,
        encoder,
        first: true,
        over: false,
        stop: resource.tasks.stop.clone(),
        running: Running::new(Arc::clone(&server.metrics)),
    };
    let mut response = Response::new(Body::from_stream(stream(lines)));
    *response.status_mut() = StatusCode::OK;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    Ok(response)
}

/// A watch for one name shows that object alone: the caller was let in for this name.
fn select_name(fields: &mut FieldSelector, name: &str) -> Result<(), ApiError> {
    if name.is_empty() {
        return Ok(());
    }
    if fields.is_everything() {
        *fields = FieldSelector::equals("metadata.name", name);
    } else if fields.exact("metadata.name") != Some(name) {
        return Err(ApiError::bad_request("fieldSelector metadata.name doesn't match requested name"));
    }
    Ok(())
}

/// Counts a running watch.
struct Running(Arc<crate::metrics::Metrics>);

impl Running {
    fn new(metrics: Arc<crate::metrics::Metrics>) -> Running {
        metrics.watches.fetch_add(1, Ordering::Relaxed);
        Running(metrics)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.watches.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Lines {
    watch: ApiWatch,
    encoder: Encoder,
    first: bool,
    over: bool,
    stop: CancellationToken,
    running: Running,
}

fn stream(lines: Lines) -> impl Stream<Item = Result<Bytes, std::convert::Infallible>> + Send {
    futures::stream::unfold(lines, |mut lines| async move {
        let chunk = lines.next_chunk().await?;
        Some((Ok(chunk), lines))
    })
}

impl Lines {
    /// The next lines; `None` at the end.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.over {
            return None;
        }
        let stop = self.stop.clone();
        let mut next = tokio::select! {
            () = stop.cancelled() => return None,
            next = self.watch.next() => Some(next),
        };
        let encoder = self.encoder.at(Timestamp::now());
        let mut out = Vec::new();
        while let Some(event) = next.take() {
            match event {
                None => {
                    self.over = true;
                    break;
                }
                Some(event) => {
                    let written = event.and_then(|event| encoder.event(&event, self.first, &mut out));
                    self.first = false;
                    self.running.0.watch_events.fetch_add(1, Ordering::Relaxed);
                    if let Err(error) = written {
                        encode::error_event(&error, &mut out);
                        self.over = true;
                        break;
                    }
                }
            }
            if out.len() < CHUNK_BYTES {
                // What has not come yet is not waited for.
                next = self.watch.next().now_or_never();
            }
        }
        if out.is_empty() { None } else { Some(Bytes::from(out)) }
    }
}

/// The parameters of a watch, checked together as upstream does.
fn watch_options(query: &Query, every: Duration) -> Result<WatchOptions, ApiError> {
    let (labels, fields) = get::selectors(query)?;
    let version = query.get("resourceVersion").unwrap_or_default();
    let version_match = query.get("resourceVersionMatch").unwrap_or_default();
    let bookmarks = query.flag("allowWatchBookmarks");
    let send_initial = query.get("sendInitialEvents").filter(|value| !value.is_empty());
    let mut errors = FieldErrors::new();
    let path = Path::new("resourceVersionMatch");
    match send_initial {
        Some(_) if version_match != "NotOlderThan" => {
            let why = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            errors.push(FieldError::forbidden(&path, why));
        }
        None if !version_match.is_empty() => {
            let why = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            errors.push(FieldError::forbidden(&path, why));
        }
        _ => {}
    }
    errors.aggregate(&GroupKind::new("meta.k8s.io", "ListOptions"), "")?;
    let revision = if version.is_empty() { None } else { Some(parse_resource_version(version)?) };
    let at = match revision {
        None => ReadAt::Newest,
        Some(Revision(0)) => ReadAt::Any,
        Some(revision) => ReadAt::NotOlderThan(revision),
    };
    let wants_initial = send_initial.is_some() && query.flag("sendInitialEvents");
    let from = match (send_initial, revision) {
        (Some(_), _) if wants_initial => WatchFrom::InitialEvents(at),
        (Some(_), None | Some(Revision(0))) => WatchFrom::Now,
        (None, None | Some(Revision(0))) => WatchFrom::InitialEvents(at),
        (_, Some(revision)) => WatchFrom::After(revision),
    };
    Ok(WatchOptions {
        labels,
        fields,
        from,
        initial_bookmark: wants_initial && bookmarks,
        bookmarks: bookmarks.then_some(every),
        timeout: get::number(query, "timeoutSeconds")?
            .filter(|seconds| *seconds > 0)
            .map(|seconds| Duration::from_secs(seconds.min(SECONDS_MAX))),
    })
}
