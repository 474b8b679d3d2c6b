//! The `watch` verb: streams events until the client disconnects, the watch times out, the
//! kind is unregistered or replaced, the member loses its quorum, or the server shuts down.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::selector::FieldSelector;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path};
use axum::body::Body;
use bytes::Bytes;
use component_base::env;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, stream};
use http::Response;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use registry::options::{WatchFrom, WatchOptions, parse_resource_version};
use registry::watch::BOOKMARK_INTERVAL;
use registry::{ApiWatch, ListOptions, ReadAt, WatchEvent};
use store_api::Revision;
use tokio::time::Instant;

use crate::flow_control::{Account, Charge, Place, Purpose, SMALL_BYTES};
use crate::handlers::scope::ResourceRequest;
use crate::handlers::{get, history};
use crate::metrics::{GaugeGuard, Metrics};
use crate::request::body::BODY_BYTES_MAX;
use crate::request::query::Query;
use crate::response::HandlerResult;
use crate::response::encode::{CHUNK_BYTES, Encoder};
use crate::response::items::{Items, Size};

/// Request header that asks for a bookmark as soon as the store's revision advances. The scheduler and
/// controllers send it because a new leader lease holder may act only when all its caches, including idle
/// ones, are known to be current.
const EAGER_BOOKMARKS: HeaderName = HeaderName::from_static("xebec-eager-bookmarks");
const EAGER_BOOKMARK_INTERVAL: Duration = Duration::from_millis(100);
/// The rate at which a watch may send partial chunks, and the number that it may send without a delay. The interval
/// must exceed the time that it takes to flush all busy watches once, or it never joins any events.
const FLUSH_INTERVAL: Duration = Duration::from_millis(30);
const FLUSH_BURST: u32 = 20;
/// The number of events that a watch adds to a chunk before it waits for its turn.
const UNPACED_EVENTS: usize = 3;
/// Maximum `timeoutSeconds` (one year). Larger values could overflow the timer.
const SECONDS_MAX: u64 = 365 * 24 * 3600;

pub(crate) async fn watch(resource: &ResourceRequest<'_>) -> HandlerResult {
    let encoder = Encoder::new(resource.call, resource.kind)?
        .redacting(resource.redaction())
        .sharing(&resource.server.encodings);
    let eager = resource.call.headers.contains_key(EAGER_BOOKMARKS);
    let bookmark_interval = if eager { EAGER_BOOKMARK_INTERVAL } else { BOOKMARK_INTERVAL };
    let mut options = watch_options(&resource.call.query, bookmark_interval)?;
    select_name(&mut options.fields, resource.name())?;
    options.is_projected = resource.is_projected();
    let server = resource.server;
    // Components of this process have no other server to turn to.
    let needs_quorum = !resource.call.is_in_process;
    if needs_quorum && server.quorum.is_lost() {
        // 429 is the only status after which client-go resumes a watch instead of relisting.
        return Err(ApiError::too_many_requests(
            "this API server cannot reach a quorum; try again or use another master",
            1,
        ));
    }
    options.hidden_until = history::hidden_until(resource, options.from).await?;
    let expiry = expiry(resource, options.from);
    let watch = server.registry.watch(resource.kind, resource.namespace(), &options).await?;
    let source = Source { expiry, ..Source::new(resource, watch, options).await? };
    let (stop, catalog, kind) =
        (server.tasks.stop.clone(), server.registry.catalog().clone(), Arc::clone(resource.kind));
    // Ending the watch makes the client reconnect, and so pick up the kind's new definition or a 404.
    let removed = async move { stop.run_until_cancelled(catalog.removed(&kind)).await };
    let quorum_lost = server.quorum.lost();
    let ended = async move {
        tokio::select! {
            _ = removed => {}
            () = quorum_lost, if needs_quorum => {}
        }
    };
    let media_type = encoder.stream_media_type();
    let metrics = Arc::clone(&server.metrics);
    let account = Arc::clone(&resource.call.account);
    let lines = encode_events(source, Arc::clone(&account), encoder, metrics).take_until(ended);
    let mut response = Response::new(Body::from_stream(batch(lines, account)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    Ok(response)
}

/// Returns the error that ends a watch when the server's watch floor passes its start, or `None` if there is no floor.
fn expiry(resource: &ResourceRequest<'_>, from: WatchFrom) -> Option<BoxFuture<'static, ApiError>> {
    let mut floor = resource.server.watch_floor.get()?.clone();
    if resource.call.is_in_process {
        return None;
    }
    let start =
        if let WatchFrom::After(revision) = from { revision } else { resource.server.store.revision() };
    Some(Box::pin(async move {
        let reached = floor.wait_for(|floor| start < *floor).await.map_or(start, |floor| *floor);
        ApiError::expired_watch(start.0, reached.0)
    }))
}

/// A watch, and the charge for its initial objects until it has gone through them.
struct Source {
    watch: ApiWatch,
    /// The initial objects, if the watch does not hold them.
    paged: Option<Items>,
    initial_memory: Option<Charge>,
    /// Sending many initial objects is as much work as a list, so the watch stays in its tenant's window until then.
    place: Option<Place>,
    expiry: Option<BoxFuture<'static, ApiError>>,
}

impl Source {
    async fn new(
        resource: &ResourceRequest<'_>,
        mut watch: ApiWatch,
        options: WatchOptions,
    ) -> Result<Source, ApiError> {
        let (account, size) = (&resource.call.account, Size::of(watch.initial_sizes()));
        if let Some(memory) = account.charge_if_spare(Purpose::Stream, size.total) {
            let place = if size.total > SMALL_BYTES { account.take_place() } else { None };
            return Ok(Source { watch, place, paged: None, initial_memory: Some(memory), expiry: None });
        }
        let at = ReadAt::Exact(watch.skip_initial());
        let WatchOptions { labels, fields, is_projected, .. } = options;
        let options = ListOptions { labels, fields, at, is_projected, ..ListOptions::default() };
        let paged =
            Items::paged(&resource.server.registry, resource.kind, resource.namespace(), options, size);
        // The headroom is for the events, without which no watch would get through its page.
        let memory = account.charge(Purpose::Stream, size.page().min(size.total), BODY_BYTES_MAX).await?;
        Ok(Source {
            watch,
            place: account.take_place(),
            paged: Some(paged),
            initial_memory: Some(memory),
            expiry: None,
        })
    }

    async fn next(&mut self) -> Option<Result<WatchEvent, ApiError>> {
        if let Some(items) = &mut self.paged
            && let Some(item) = items.next().await.transpose()
        {
            return Some(item.map(WatchEvent::Added));
        }
        self.paged = None;
        if self.initial_memory.is_some()
            && let Some(event) = self.watch.next_ready().await.transpose()
        {
            return Some(event);
        }
        self.initial_memory = None;
        self.place = None;
        let Some(expiry) = &mut self.expiry else { return self.watch.next().await };
        tokio::select! {
            biased;
            error = expiry => Some(Err(error)),
            event = self.watch.next() => event,
        }
    }
}

/// Encoded events, and the charge for them until the connection has sent them.
struct Chunk {
    bytes: Vec<u8>,
    memory: Charge,
}

impl Chunk {
    /// Appends the lines that are ready, up to about [`CHUNK_BYTES`].
    async fn fill(&mut self, lines: &mut (impl Stream<Item = Chunk> + Unpin), account: &Account) {
        let mut added = 0;
        while self.bytes.len() < CHUNK_BYTES
            && let Some(Some(line)) = lines.next().now_or_never()
        {
            self.bytes.extend_from_slice(&line.bytes);
            self.memory.merge(line.memory);
            added += 1;
            if added == UNPACED_EVENTS {
                Box::pin(account.pace_events()).await;
            }
        }
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Encodes each event as one line. An error is sent as an `ERROR` event and ends the stream.
fn encode_events(
    source: Source,
    account: Arc<Account>,
    encoder: Encoder,
    metrics: Arc<Metrics>,
) -> impl Stream<Item = Chunk> {
    struct State {
        source: Source,
        encoder: Encoder,
        is_first: bool,
        metrics: Arc<Metrics>,
        _running: GaugeGuard,
    }
    async fn next_line(mut state: Box<State>) -> Option<(Chunk, Option<Box<State>>)> {
        let event = state.source.next().await?;
        state.metrics.watch_events.inc();
        state.encoder.set_now(env::now());
        let encoded = match event {
            Ok(event) => state.encoder.event(&event, state.is_first).await,
            Err(error) => Err(error),
        };
        state.is_first = false;
        match encoded {
            Ok((bytes, memory)) => Some((Chunk { bytes, memory }, Some(state))),
            Err(error) => {
                let mut bytes = Vec::new();
                state.encoder.error_event(&error, &mut bytes);
                Some((Chunk { bytes, memory: Charge::default() }, None))
            }
        }
    }
    let state =
        State { source, encoder, is_first: true, _running: GaugeGuard::new(&metrics.watches), metrics };
    stream::unfold(Some(Box::new(state)), move |state| {
        let account = Arc::clone(&account);
        // Selectors may have to decode any number of objects before one matches.
        async move { account.run(next_line(state?).boxed()).await }
    })
}

/// Joins the lines that are ready at the same time into chunks of about [`CHUNK_BYTES`].
///
/// Each chunk costs a system call and a wakeup of the client, which is far more than an event does. So a busy watch
/// sends partial chunks only every [`FLUSH_INTERVAL`], while a quiet one sends each event at once.
fn batch(lines: impl Stream<Item = Chunk>, account: Arc<Account>) -> impl Stream<Item = Result<Bytes, !>> {
    // `refilled` is the time at which the watch's token bucket is full again.
    let state = (Box::pin(lines.fuse()), Instant::now(), account);
    stream::unfold(state, |(mut lines, mut refilled, account)| async move {
        let mut chunk = lines.next().await?;
        chunk.fill(&mut lines, &account).await;
        if chunk.bytes.len() < CHUNK_BYTES {
            let now = Instant::now();
            refilled = refilled.max(now) + FLUSH_INTERVAL;
            let delay = (refilled - now).saturating_sub(FLUSH_BURST * FLUSH_INTERVAL);
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
                chunk.fill(&mut lines, &account).await;
            }
        }
        Some((Ok(Bytes::from_owner(chunk)), (lines, refilled, account)))
    })
}

/// Restricts a watch on a single name to that object, because the caller was authorized only for that name.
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

/// Parses and validates the query parameters of a watch with upstream's rules.
fn watch_options(query: &Query, bookmark_interval: Duration) -> Result<WatchOptions, ApiError> {
    let (labels, fields) = get::selectors(query)?;
    let version = query.get("resourceVersion").unwrap_or_default();
    let version_match = query.get("resourceVersionMatch").unwrap_or_default();
    let bookmarks = query.flag("allowWatchBookmarks");
    let send_initial = query.get("sendInitialEvents").filter(|value| !value.is_empty());
    let mut errors = FieldErrors::new();
    let path = Path::new("resourceVersionMatch");
    match send_initial {
        Some(_) if version_match != "NotOlderThan" => {
            let reason = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            errors.push(FieldError::forbidden(&path, reason));
        }
        None if !version_match.is_empty() => {
            let reason = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            errors.push(FieldError::forbidden(&path, reason));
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
        is_projected: false,
        hidden_until: None,
        initial_bookmark: wants_initial && bookmarks,
        bookmarks: bookmarks.then_some(bookmark_interval),
        timeout: query
            .number("timeoutSeconds")?
            .filter(|seconds| *seconds > 0)
            .map(|seconds| Duration::from_secs(seconds.min(SECONDS_MAX))),
    })
}
