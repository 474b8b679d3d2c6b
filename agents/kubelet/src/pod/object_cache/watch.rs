//! The watch of one ConfigMap or Secret. It receives only metadata, so a large object that changes often costs little.
//! Each attempt starts with the object's current state, so a failover or a compaction needs no special handling.

use std::sync::Arc;
use std::time::Duration;

use client::kube::Client;
use client::transport::SideConnection;
use component_base::{Backoff, with_jitter};
use futures::AsyncBufReadExt;
use http::header::ACCEPT;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use transport::BoxError;

/// Watches on one connection, which a master allows 250 streams by default.
const PER_CONNECTION: usize = 200;
/// Watches of a node. A master charges at most 9 MiB for them, which fits into the smallest share.
pub(super) const WATCHES_MAX: usize = PER_CONNECTION * SideConnection::COUNT;
/// Watches that start at the same time. After a failover, all nodes start all of theirs.
const STARTS_MAX: usize = 2;
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// The time after which the master ends a watch, as upstream.
const LIFETIME: Duration = Duration::from_secs(600);

/// The state of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Version {
    Missing,
    /// It exists with this resourceVersion.
    Stored(String),
}

/// Starts watches.
pub(super) struct Watcher {
    client: Client,
    starts: Semaphore,
    /// The free streams of each side connection.
    streams: [Arc<Semaphore>; SideConnection::COUNT],
}

/// A watch that runs until it is dropped.
pub(super) struct Watch {
    latest: Arc<Mutex<Option<Version>>>,
    _task: AbortOnDropHandle<()>,
}

impl Watch {
    /// Returns the object's state, or `None` while the watch is interrupted.
    pub(super) fn latest(&self) -> Option<Version> {
        self.latest.lock().clone()
    }
}

#[derive(Deserialize)]
struct Event {
    r#type: String,
    object: Object,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(rename = "resourceVersion", default)]
    version: String,
}

impl Watcher {
    pub(super) fn new(client: Client) -> Arc<Watcher> {
        let streams = std::array::from_fn(|_| Arc::new(Semaphore::new(PER_CONNECTION)));
        Arc::new(Watcher { client, starts: Semaphore::new(STARTS_MAX), streams })
    }

    /// Watches the object `name` in the collection at `path`, unless no stream is free or no object can have that name.
    pub(super) fn start(self: &Arc<Self>, path: &str, name: &str) -> Option<Watch> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        if !(1..=253).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return None;
        }
        let connection = self.streams.iter().position(|free| free.available_permits() > 0)?;
        let stream = self.streams[connection].clone().try_acquire_owned().ok()?;
        let url = format!(
            "{path}?watch=true&fieldSelector=metadata.name%3D{name}&sendInitialEvents=true\
             &resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds={}",
            with_jitter(LIFETIME).as_secs()
        );
        let latest = Arc::new(Mutex::new(None));
        let (watcher, seen) = (self.clone(), latest.clone());
        let task = tokio::spawn(async move {
            let _stream = stream;
            let mut retry = RETRY;
            loop {
                if let Err(error) = watcher.follow(&url, SideConnection(connection), &seen).await {
                    tracing::debug!(url, %error, "watch failed; retrying");
                }
                if seen.lock().take().is_some() {
                    retry.reset();
                }
                retry.wait().await;
            }
        });
        Some(Watch { latest, _task: AbortOnDropHandle::new(task) })
    }

    /// Keeps `latest` current until one request ends.
    async fn follow(
        &self,
        url: &str,
        connection: SideConnection,
        latest: &Mutex<Option<Version>>,
    ) -> Result<(), BoxError> {
        let request = http::Request::get(url)
            .header(ACCEPT, "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1")
            .extension(connection)
            .body(Vec::new())?;
        let starting = self.starts.acquire().await?;
        let mut events = Box::pin(timeout(START_TIMEOUT, self.client.request_stream(request)).await??);
        let mut line = Vec::new();
        timeout(START_TIMEOUT, events.read_until(b'\n', &mut line)).await??;
        drop(starting);
        while !line.is_empty() {
            let event: Event = serde_json::from_slice(&line)?;
            match event.r#type.as_str() {
                "ADDED" | "MODIFIED" => *latest.lock() = Some(Version::Stored(event.object.metadata.version)),
                "DELETED" => *latest.lock() = Some(Version::Missing),
                // An object that exists is sent before the first bookmark.
                "BOOKMARK" => {
                    latest.lock().get_or_insert(Version::Missing);
                }
                _ => return Err(String::from_utf8_lossy(&line).into()),
            }
            // Frees the memory of a large event.
            line = Vec::new();
            timeout(2 * LIFETIME, events.read_until(b'\n', &mut line)).await??;
        }
        Ok(())
    }
}
