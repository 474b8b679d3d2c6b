//! The loop that keeps a cache current. It knows nothing of kinds, so that there is one of it in the
//! program and not one for each kind.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncBufRead, AsyncBufReadExt};
use http::HeaderValue;
use http::header::ACCEPT_ENCODING;
use kube::api::{ListParams, WatchParams};
use kube::core::Status;
use kube::{Client, core};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::feed::Feed;

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// Long enough to be rare, short enough that a half-dead stream does not go unnoticed for ever.
const WATCH_SECONDS: u32 = 290;
const LIST_PAGE: u32 = 500;
/// A reader's buffer that grew beyond this for one large event is given back after it.
const LINE_BYTES_KEPT: usize = 64 * 1024;

/// What is done to a cache of whatever kind.
pub(super) trait Cache: Send + Sync {
    /// Puts exactly these objects into the cache, which is complete then up to `resource_version`.
    fn replace(&self, listed: &[&RawValue], resource_version: u64);

    /// Takes an object in, or out; answers its resourceVersion. One that cannot be read does not hold up the others.
    fn change(&self, object: &RawValue, is_gone: bool) -> Result<String, serde_json::Error>;

    /// Notes that the cache is complete up to `resource_version`.
    fn advance(&self, resource_version: u64);
}

/// What a cache is of.
pub(super) struct Collection {
    /// For messages.
    pub(super) kind: Cow<'static, str>,
    /// The URL path of all objects of the kind.
    pub(super) path: String,
    /// A field selector.
    pub(super) fields: Option<String>,
}

/// Keeps `cache` current for ever.
pub(super) async fn follow(client: Client, of: Collection, cache: Arc<Feed>) {
    let loop_ = Loop { requests: core::Request::new(of.path), fields: of.fields, client, cache };
    let mut resource_version: Option<String> = None;
    let mut delay = RETRY_MIN;
    loop {
        let step = match &resource_version {
            None => loop_.list_once().await.map(Some),
            Some(from) => loop_.watch_once(from).await,
        };
        match step {
            Ok(next) => {
                resource_version = next;
                delay = RETRY_MIN;
                continue;
            }
            Err(Interrupted { reached, error }) => {
                if let Some(reached) = reached {
                    resource_version = Some(reached);
                    delay = RETRY_MIN;
                }
                tracing::debug!(kind = %of.kind, %error, "the informer tries again");
            }
        }
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_MAX);
    }
}

struct Interrupted {
    /// Where to go on, if the watch had got further.
    reached: Option<String>,
    error: String,
}

impl<E: std::error::Error> From<E> for Interrupted {
    fn from(error: E) -> Interrupted {
        Interrupted { reached: None, error: error.to_string() }
    }
}

struct Loop {
    requests: core::Request,
    fields: Option<String>,
    client: Client,
    cache: Arc<Feed>,
}

/// A page of a list; its items are read by the cache.
#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: PageMetadata,
    #[serde(borrow, default)]
    items: Vec<&'a RawValue>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct PageMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: Option<String>,
}

/// A line of a watch.
#[derive(Deserialize)]
struct Line<'a> {
    #[serde(rename = "type")]
    event: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// The one thing that a bookmark says.
#[derive(Deserialize)]
struct Bookmark {
    metadata: PageMetadata,
}

impl Loop {
    async fn list_once(&self) -> Result<String, Interrupted> {
        let mut pages = Vec::new();
        let mut params = ListParams { limit: Some(LIST_PAGE), ..ListParams::default() };
        params.field_selector.clone_from(&self.fields);
        let reached = loop {
            let text = self.client.request_text(self.requests.list(&params)?).await?;
            let PageMetadata { resource_version, continue_token } =
                serde_json::from_str::<Page>(&text)?.metadata;
            pages.push(text);
            match continue_token.filter(|token| !token.is_empty()) {
                Some(token) => params.continue_token = Some(token),
                None => break resource_version,
            }
        };
        let mut items = Vec::new();
        for text in &pages {
            items.extend(serde_json::from_str::<Page>(text)?.items);
        }
        self.cache.replace(&items, version(&reached));
        Ok(reached)
    }

    /// Watches until the stream ends. `Ok(None)` asks for a new list.
    async fn watch_once(&self, from: &str) -> Result<Option<String>, Interrupted> {
        let mut params = WatchParams::default().timeout(WATCH_SECONDS);
        params.field_selector.clone_from(&self.fields);
        let mut request = self.requests.watch(&params, from)?;
        // Lines are read as they come: a compressed stream would hold some back.
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let stream = match self.client.request_stream(request).await {
            Ok(stream) => stream,
            Err(kube::Error::Api(status)) if status.code == 410 => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let mut reached = from.to_owned();
        match self.take_lines(std::pin::pin!(stream), &mut reached).await {
            Ok(()) => Ok(None),
            Err(interrupted) => {
                Err(Interrupted { reached: (reached != from).then_some(reached), ..interrupted })
            }
        }
    }

    /// Takes events until the server says 410, which is the only good end.
    async fn take_lines(
        &self,
        mut stream: std::pin::Pin<&mut impl AsyncBufRead>,
        reached: &mut String,
    ) -> Result<(), Interrupted> {
        let mut line = Vec::new();
        loop {
            line.clear();
            line.shrink_to(LINE_BYTES_KEPT);
            let length = stream.read_until(b'\n', &mut line).await?;
            if length == 0 {
                return Err(Interrupted { reached: None, error: "the watch ended".to_owned() });
            }
            let Line { event, object } = serde_json::from_slice(&line)?;
            match event {
                "ADDED" | "MODIFIED" | "DELETED" => {
                    let version = self.cache.change(object, event == "DELETED")?;
                    if !version.is_empty() {
                        *reached = version;
                    }
                }
                "BOOKMARK" => {
                    *reached = serde_json::from_str::<Bookmark>(object.get())?.metadata.resource_version;
                    self.cache.advance(version(reached));
                }
                _ => {
                    let status: Status = serde_json::from_str(object.get())?;
                    if status.code == 410 {
                        return Ok(());
                    }
                    return Err(Interrupted { reached: None, error: status.message });
                }
            }
        }
    }
}

pub(super) fn version(text: &str) -> u64 {
    text.parse().unwrap_or(0)
}
