//! The reflector: lists a collection and then watches it to keep a store current. The client-go counterpart is
//! `tools/cache.Reflector`.
//!
//! It works on raw JSON, so it is compiled once rather than once per kind.

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use component_base::{Backoff, Impact, Job, Task, env};
use endpoints::{PROJECTION_HEADER, WORKER_PROJECTION};
use futures::AsyncBufReadExt;
use http::HeaderValue;
use http::header::ACCEPT_ENCODING;
use kube::Client;
use kube::api::{ListParams, WatchParams};
use kube::core::{Request, Status};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::decode::{outline, parse_version, split_event};
use super::standby::StandbyBuffer;
use crate::retry_budget::is_refusal;
use crate::transport::Staggered;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The pauses before a relist. A server that is too slow for a watch to catch up expires it again after each list.
const RELIST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
/// The time that a watch must last for those pauses to start over.
const RELIST_RESET_AFTER: Duration = Duration::from_secs(10);
/// A stale cache is only a warning, because the cause is usually elsewhere, such as a conversion webhook. The
/// tolerance covers a failover, which interrupts every watch.
pub(super) const JOB: Job = Job::new(
    "informer",
    Impact::Warning,
    "check that `kubectl get` can list the resource, and that the masters are reachable and have a quorum",
)
.tolerating(Duration::from_secs(10));
/// The time after which a request without a response is reported. The server's own timeout is shorter.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(75);
/// The time for which a watch without events must stay open to count as working.
const WATCH_STABLE_AFTER: Duration = Duration::from_secs(1);
/// Server-side watch timeout, which bounds how long a stalled stream goes unnoticed. It varies, because a failover
/// starts the watches of all nodes at once.
const WATCH_TIMEOUT_SECONDS: RangeInclusive<u32> = 200..=290;
const LIST_PAGE_SIZE: u32 = 500;
/// Capacity to which the line buffer shrinks after a large event.
const LINE_BUFFER_BYTES: usize = 64 * 1024;

/// The objects that an informer caches.
pub(super) struct Collection {
    /// The kind name, for logs.
    pub(super) kind: Cow<'static, str>,
    /// The URL path of the collection across all namespaces.
    pub(super) path: String,
    /// An optional field selector.
    pub(super) fields: Option<String>,
    /// Whether to ask for only the part of each object that workers use.
    pub(super) is_projected: bool,
    /// Whether to keep only the [`outline`] of each object.
    pub(super) is_outlined: bool,
}

impl Collection {
    /// Returns the part of an object that is cached.
    fn cached_part<'a>(&self, object: &'a str) -> Result<Cow<'a, str>, serde_json::Error> {
        Ok(if self.is_outlined { outline(object)?.into() } else { object.into() })
    }

    fn with_projection(&self, mut request: http::Request<Vec<u8>>) -> http::Request<Vec<u8>> {
        if self.is_projected {
            request.headers_mut().insert(PROJECTION_HEADER, HeaderValue::from_static(WORKER_PROJECTION));
        }
        request
    }
}

/// The next request that the reflector makes.
enum State {
    /// List the collection: initially, and after the watch's resourceVersion has expired.
    List,
    /// Watch from the last resourceVersion seen.
    Watch { resource_version: String },
}

/// The reason that a list failed or a watch ended.
#[derive(Debug, thiserror::Error)]
enum ReflectorError {
    #[error("resourceVersion has expired")]
    Expired,
    #[error("watch closed by the server")]
    Closed,
    #[error("watch failed: {0}")]
    ErrorEvent(String),
    #[error("failed to build request: {0}")]
    BuildRequest(#[from] kube::core::request::Error),
    #[error("request failed: {0}")]
    Request(#[from] Box<kube::Error>),
    #[error("failed to read watch stream: {0}")]
    Read(#[from] std::io::Error),
    #[error("failed to decode response: {0}")]
    Decode(#[from] serde_json::Error),
}

/// One page of a list response, with undecoded items.
#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: ListMetadata,
    #[serde(borrow, default)]
    items: Vec<&'a RawValue>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ListMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: Option<String>,
}

#[derive(Deserialize)]
struct WatchEvent<'a> {
    #[serde(rename = "type")]
    event_type: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Bookmark {
    metadata: ListMetadata,
}

pub(super) struct Reflector {
    client: Client,
    collection: Collection,
    sink: Arc<StandbyBuffer>,
    has_listed: AtomicBool,
}

impl Reflector {
    pub(super) fn new(client: Client, collection: Collection, sink: Arc<StandbyBuffer>) -> Reflector {
        Reflector { client, collection, sink, has_listed: AtomicBool::new(false) }
    }

    /// Runs until the future is dropped. Failures are reported to `task` and retried with backoff.
    pub(super) async fn run(&self, task: &Task) {
        let mut state = State::List;
        let mut backoff = BACKOFF;
        let mut relist_backoff = RELIST_BACKOFF;
        let mut listed_at = Instant::now();
        loop {
            let (verb, error) = match &mut state {
                State::List => match self.list(task).await {
                    Ok(resource_version) => {
                        state = State::Watch { resource_version };
                        listed_at = Instant::now();
                        backoff.reset();
                        task.succeed();
                        continue;
                    }
                    Err(error) => ("list", error),
                },
                State::Watch { resource_version } => {
                    let start = resource_version.clone();
                    let Err(error) = self.watch(resource_version, task).await;
                    if *resource_version != start {
                        backoff.reset();
                        task.succeed();
                    }
                    ("watch", error)
                }
            };
            if matches!(error, ReflectorError::Expired) {
                if listed_at.elapsed() >= RELIST_RESET_AFTER {
                    relist_backoff.reset();
                }
                relist_backoff.wait().await;
                state = State::List;
                backoff.reset();
                continue;
            }
            tracing::debug!(kind = %self.collection.kind, %error, "list or watch interrupted; retrying");
            task.fail(&format!("failed to {verb} {}: {error}", self.collection.path));
            backoff.wait().await;
        }
    }

    /// Replaces the store's contents with a full list and returns the list's resourceVersion.
    async fn list(&self, task: &Task) -> Result<String, ReflectorError> {
        let mut params = ListParams { limit: Some(LIST_PAGE_SIZE), ..ListParams::default() };
        params.field_selector.clone_from(&self.collection.fields);
        let mut items: Vec<Box<str>> = Vec::new();
        let resource_version = loop {
            let body = self.page(&params, task).await?;
            let page: Page = serde_json::from_str(&body)?;
            for item in &page.items {
                items.push(self.collection.cached_part(item.get())?.into());
            }
            let ListMetadata { resource_version, continue_token } = page.metadata;
            match continue_token.filter(|token| !token.is_empty()) {
                Some(token) => params.continue_token = Some(token),
                None => break resource_version,
            }
        };
        self.sink.replace(&items, parse_version(&resource_version)).await;
        self.has_listed.store(true, Ordering::Relaxed);
        Ok(resource_version)
    }

    /// Reads one page of a list. A refused page is requested again, because a list that started over after each refusal
    /// might never end.
    async fn page(&self, params: &ListParams, task: &Task) -> Result<String, ReflectorError> {
        let mut backoff = BACKOFF;
        loop {
            let mut request =
                self.collection.with_projection(Request::new(&self.collection.path).list(params)?);
            if params.continue_token.is_none() && self.has_listed.load(Ordering::Relaxed) {
                request.extensions_mut().insert(Staggered::Relist);
            }
            match task.expect_within(RESPONSE_TIME_MAX, "a list", self.client.request_text(request)).await {
                Err(kube::Error::Api(status)) if is_refusal(status.code) => {
                    task.fail(&format!("failed to list {}: {}", self.collection.path, status.message));
                    backoff.wait().await;
                }
                result => return Ok(result.map_err(Box::new)?),
            }
        }
    }

    /// Applies watch events and advances `resource_version` until the watch ends.
    async fn watch(&self, resource_version: &mut String, task: &Task) -> Result<!, ReflectorError> {
        let mut params = WatchParams::default().timeout(env::rng().u32(WATCH_TIMEOUT_SECONDS));
        params.field_selector.clone_from(&self.collection.fields);
        let request = Request::new(&self.collection.path).watch(&params, resource_version)?;
        let mut request = self.collection.with_projection(request);
        // Compression would buffer events.
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let response = task.expect_within(RESPONSE_TIME_MAX, "a watch", self.client.request_stream(request));
        let stream = response.await.map_err(|error| match error {
            kube::Error::Api(status) if status.code == 410 => ReflectorError::Expired,
            error => Box::new(error).into(),
        })?;
        let mut stream = std::pin::pin!(stream);
        let events = async {
            let mut line = Vec::new();
            loop {
                line.clear();
                line.shrink_to(LINE_BUFFER_BYTES);
                if stream.read_until(b'\n', &mut line).await? == 0 {
                    return Err(ReflectorError::Closed);
                }
                self.apply_event(&line, resource_version)?;
            }
        };
        // A server can accept every watch and then fail it at once.
        let mut events = std::pin::pin!(events);
        if let Ok(ended) = tokio::time::timeout(WATCH_STABLE_AFTER, &mut events).await {
            return ended;
        }
        task.succeed();
        events.await
    }

    fn apply_event(&self, line: &[u8], resource_version: &mut String) -> Result<(), ReflectorError> {
        let (event_type, object) = match split_event(line) {
            Some(event) => event,
            None => serde_json::from_slice(line)
                .map(|event: WatchEvent| (event.event_type, event.object.get()))?,
        };
        match event_type {
            "ADDED" | "MODIFIED" | "DELETED" => {
                let version =
                    self.sink.change(&self.collection.cached_part(object)?, event_type == "DELETED")?;
                if !version.is_empty() {
                    *resource_version = version;
                }
            }
            "BOOKMARK" => {
                *resource_version = serde_json::from_str::<Bookmark>(object)?.metadata.resource_version;
                self.sink.advance(parse_version(resource_version));
            }
            _ => {
                let status: Status = serde_json::from_str(object)?;
                return Err(match status.code {
                    410 => ReflectorError::Expired,
                    _ => ReflectorError::ErrorEvent(status.message),
                });
            }
        }
        Ok(())
    }
}
