//! Requests to an API server, as JSON values. The upstream counterpart is client-go's `rest` package.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
pub(crate) use apimachinery::json::{fields, items, strings, text};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::kube::client::Body;
use client::kube::{Client, Config};
use http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER, USER_AGENT, WARNING};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use serde_json::{Value, json};
use transport::Route;

use crate::error::{StatusError, Verbatim};
use crate::{credential_plugin, terminal};

pub(crate) const JSON: &str = "application/json";
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
const AGENT: &str = concat!("xebec/", env!("CARGO_PKG_VERSION"));
/// The limit for one response, which may be a backup, or for one line of a stream.
const RESPONSE_BYTES_MAX: usize = u32::MAX as usize;
/// How often a throttled request or an interrupted watch is tried again.
const RETRIES_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PAGE_SIZE: u64 = 500;
// The values of `-v` from which kubectl logs these.
const LOG_REQUESTS: u8 = 6;
const LOG_HEADERS: u8 = 7;
const LOG_BODIES: u8 = 8;

/// An HTTP client, and the time at which its credentials expire.
struct Connection {
    client: Client,
    expiry: Option<Timestamp>,
}

/// A client for one API server, with the credentials of a kubeconfig.
#[derive(Clone)]
pub struct Api {
    /// Created on first use, because that needs a runtime and may run a credential plugin.
    connection: Arc<tokio::sync::Mutex<Option<Connection>>>,
    pub(crate) config: Arc<Config>,
    timeout: Option<Duration>,
    /// The value of `-v`.
    pub(crate) verbosity: u8,
    /// The number of items in each page of a list, or 0 for a single page.
    pub(crate) page_size: u64,
    /// The warnings that have been printed.
    warnings: Arc<Mutex<BTreeSet<String>>>,
}

/// Appends the parameters that are not empty to a path.
pub(crate) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let present = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(present).finish();
    let separator = if path.contains('?') { '&' } else { '?' };
    if query.is_empty() { path.to_owned() } else { format!("{path}{separator}{query}") }
}

/// Removes the field at a JSON pointer, if it exists.
pub(crate) fn remove(value: &mut Value, pointer: &str) -> Option<Value> {
    let (parent, name) = pointer.rsplit_once('/')?;
    value.pointer_mut(parent)?.as_object_mut()?.remove(&name.replace("~1", "/"))
}

impl std::fmt::Debug for Api {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Api").field(&self.server()).finish()
    }
}

impl Api {
    pub(crate) fn new(config: Config, timeout: Option<Duration>) -> Api {
        Api {
            connection: Arc::default(),
            config: Arc::new(config),
            timeout,
            verbosity: 0,
            page_size: PAGE_SIZE,
            warnings: Arc::default(),
        }
    }

    /// Returns the server's address and the credentials, for a client of the caller's own.
    pub fn config(&self) -> Config {
        Config::clone(&self.config)
    }

    /// Returns the URL of the server.
    pub fn server(&self) -> String {
        self.config.cluster_url.to_string().trim_end_matches('/').to_owned()
    }

    /// Returns the kubeconfig's client certificate in PEM, if it has one.
    pub fn client_certificate(&self) -> Option<String> {
        let user = &self.config.auth_info;
        match &user.client_certificate_data {
            Some(data) => String::from_utf8(STANDARD.decode(data).ok()?).ok(),
            None => std::fs::read_to_string(user.client_certificate.as_ref()?).ok(),
        }
    }

    /// Returns a client with the same CA and credentials for another server.
    pub fn at(&self, url: &str) -> Result<Api> {
        if url.trim_end_matches('/') == self.server() {
            return Ok(self.clone());
        }
        let mut config = Config::clone(&self.config);
        config.cluster_url = url.parse().with_context(|| format!("invalid server URL {url:?}"))?;
        anyhow::ensure!(config.cluster_url.scheme_str() == Some("https"), "{url} is not an HTTPS URL");
        config.tls_server_name = None;
        Ok(Api { connection: Arc::default(), config: Arc::new(config), ..self.clone() })
    }

    async fn client(&self) -> Result<Client> {
        let mut connection = self.connection.lock().await;
        if let Some(Connection { client, expiry }) = &*connection
            && credential_plugin::is_valid(*expiry)
        {
            return Ok(client.clone());
        }
        let mut config = self.config();
        let expiry = credential_plugin::resolve(&mut config.auth_info).await?;
        let client = kubeconfig::client(&config, Route::external())
            .map_err(|error| anyhow!("failed to load the kubeconfig's credentials: {error}"))?;
        *connection = Some(Connection { client: client.clone(), expiry });
        Ok(client)
    }

    /// Logs a line in klog's format. Credentials are added to a request later, so they never appear.
    fn log(&self, level: u8, line: impl FnOnce() -> String) {
        if self.verbosity >= level {
            let time = jiff::Zoned::now().strftime("%m%d %H:%M:%S%.6f").to_string();
            terminal::notice(None, &format!("I{time} {:7} api.rs] {}", std::process::id(), line()));
        }
    }

    /// Sends a request once, and returns the status and body of any response. The URI's host is ignored.
    pub async fn exchange(&self, request: Request<Bytes>) -> Result<(StatusCode, Bytes)> {
        let response = self.send(request).await?;
        Ok((response.status(), collect(response).await?))
    }

    /// Sends a request once and returns any response.
    pub(crate) async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>> {
        *request.uri_mut() = request.uri().path_and_query().map_or("/", |path| path.as_str()).parse()?;
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let client = Box::pin(self.client()).await?;
        let subject = format!("verb=\"{}\" url=\"{}{}\"", request.method(), self.server(), request.uri());
        self.log(LOG_HEADERS, || format!("\"Request\" {subject} headers={:?}", request.headers()));
        self.log(LOG_BODIES, || {
            format!("\"Request Body\" body={:?}", String::from_utf8_lossy(request.body()))
        });
        let started = Instant::now();
        let pending = client.send(request.map(Body::from));
        let response = tokio::time::timeout(self.timeout.unwrap_or(Duration::MAX), pending).await;
        let response = response.map_err(|_| anyhow!("{} did not respond in time", self.server()))?;
        let response = response.map_err(|error| self.connection_error(error.into()))?;
        self.log(LOG_REQUESTS, || {
            let milliseconds = started.elapsed().as_millis();
            format!("\"Response\" {subject} status=\"{}\" milliseconds={milliseconds}", response.status())
        });
        for warning in response.headers().get_all(WARNING) {
            let warning = String::from_utf8_lossy(warning.as_bytes());
            let quoted = warning.splitn(3, ' ').nth(2).unwrap_or_default();
            let warning: String = serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_owned());
            if self.warnings.lock().is_ok_and(|mut seen| seen.insert(warning.clone())) {
                terminal::warn(&warning);
            }
        }
        Ok(response)
    }

    fn connection_error(&self, error: anyhow::Error) -> anyhow::Error {
        let cause = error.root_cause().to_string();
        let host = self.config.cluster_url.authority().map_or("", |authority| authority.as_str());
        anyhow!(Verbatim(if cause.starts_with("dial tcp") && cause.ends_with("connection refused") {
            format!(
                "The connection to the server {host} was refused - did you specify the right host or port?"
            )
        } else if cause.contains("invalid peer certificate") {
            format!(
                "Unable to connect to the server: {cause}; check that the kubeconfig is for the cluster at {host}"
            )
        } else {
            format!("Unable to connect to the server {host}: {cause}")
        }))
    }

    /// Sends a request, again if it was throttled, and returns a successful response.
    async fn open(&self, request: Request<Bytes>) -> Result<Response<Body>> {
        let mut retries = 0;
        loop {
            let response = self.send(request.clone()).await?;
            let wait = response.headers().get(RETRY_AFTER).and_then(|wait| wait.to_str().ok()?.parse().ok());
            match wait.filter(|_| response.status() == StatusCode::TOO_MANY_REQUESTS && retries < RETRIES_MAX)
            {
                Some(seconds) => tokio::time::sleep(Duration::from_secs(u64::min(seconds, 30))).await,
                None if response.status().is_success() => return Ok(response),
                None => return Err(rejection(response).await),
            }
            retries += 1;
        }
    }

    async fn call(&self, request: Request<Bytes>) -> Result<Value> {
        let document = decode(self.open(request).await?).await?;
        self.log(LOG_BODIES, || format!("\"Response Body\" body={document}"));
        Ok(document)
    }

    /// Fetches a document in the media type `accept`.
    pub(crate) async fn get_as(&self, path: &str, accept: &str) -> Result<Value> {
        self.call(Request::get(path).header(ACCEPT, accept).body(Bytes::new())?).await
    }

    /// Fetches a JSON document.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.get_as(path, JSON).await
    }

    /// Sends a JSON body of the given media type.
    pub async fn write(&self, method: Method, path: &str, media_type: &str, body: &Value) -> Result<Value> {
        let request = Request::builder().method(method).uri(path).header(CONTENT_TYPE, media_type);
        self.call(request.header(ACCEPT, JSON).body(body.to_string().into())?).await
    }

    /// Asks whether the user has `verb` on a resource in `namespace`, or in all if that is empty.
    pub(crate) async fn is_allowed(
        &self,
        verb: &str,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> Result<bool> {
        let review = serde_json::json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": {"verb": verb, "group": group, "resource": resource, "namespace": namespace}},
        });
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        Ok(self.write(Method::POST, path, JSON, &review).await?["status"]["allowed"] == true)
    }

    /// Fetches all pages of a list or a Table. `revision` selects an earlier state unless it is empty.
    pub(crate) async fn list(&self, path: &str, accept: &str, revision: &str) -> Result<Value> {
        let mut list = Value::Null;
        let append = |mut page: Value| {
            if list.is_null() {
                list = page;
                return;
            }
            let field = if list["kind"] == "Table" { "rows" } else { "items" };
            match (&mut list[field], page[field].take()) {
                (Value::Array(all), Value::Array(more)) => all.extend(more),
                (all @ Value::Null, more) => *all = more,
                _ => {}
            }
        };
        self.for_each_page(path, accept, revision, append).await?;
        Ok(list)
    }

    /// Like [`Self::list`], but holds only one page at a time.
    pub(crate) async fn for_each_page(
        &self,
        path: &str,
        accept: &str,
        revision: &str,
        mut handle: impl FnMut(Value),
    ) -> Result<()> {
        let path = with_query(path, &[("limit", &self.page_size.to_string())]);
        let exact = if revision.is_empty() { "" } else { "Exact" };
        let mut next = with_query(&path, &[("resourceVersion", revision), ("resourceVersionMatch", exact)]);
        loop {
            let mut page = self.get_as(&next, accept).await?;
            let token = remove(&mut page, "/metadata/continue").unwrap_or_default();
            handle(page);
            if text(&token).is_empty() {
                return Ok(());
            }
            next = with_query(&path, &[("continue", text(&token))]);
        }
    }

    /// Starts a streaming GET.
    pub(crate) async fn stream(&self, path: &str, accept: &str) -> Result<Lines> {
        let response = self.open(Request::get(path).header(ACCEPT, accept).body(Bytes::new())?).await?;
        Ok(Lines { body: response.into_body(), buffer: Vec::new(), start: 0, searched: 0 })
    }

    /// Passes the type and object of each event after `revision` to `handle`, until it returns `true`. An
    /// interrupted watch resumes where it stopped.
    pub(crate) async fn watch(
        &self,
        path: &str,
        accept: &str,
        revision: &str,
        mut handle: impl FnMut(&str, &Value) -> Result<bool>,
    ) -> Result<()> {
        let (mut revision, mut failures) = (revision.to_owned(), 0);
        loop {
            let query = [("watch", "true"), ("allowWatchBookmarks", "true"), ("resourceVersion", &revision)];
            match self.stream(&with_query(path, &query), accept).await {
                Ok(mut lines) => {
                    failures = 0;
                    // A connection that breaks may end in the middle of a line.
                    while let Ok(Some(line)) = lines.next().await
                        && let Ok(event) = serde_json::from_slice::<Value>(line)
                    {
                        let object = &event["object"];
                        match text(&event["type"]) {
                            "ERROR" => bail!(StatusError { status: object.clone() }),
                            "BOOKMARK" => {}
                            kind if handle(kind, object)? => return Ok(()),
                            _ => {}
                        }
                        if let Some(reached) = object["metadata"]["resourceVersion"].as_str() {
                            reached.clone_into(&mut revision);
                        }
                    }
                }
                Err(error) => {
                    let is_final =
                        crate::error::status(&error)["code"].as_u64().is_some_and(|code| code < 500);
                    if is_final || failures == RETRIES_MAX {
                        return Err(error);
                    }
                    failures += 1;
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

async fn collect(response: Response<Body>) -> Result<Bytes> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| anyhow!("failed to read the response: {error}"))?.to_bytes())
}

async fn decode(response: Response<Body>) -> Result<Value> {
    let value: Value = serde_json::from_slice(&collect(response).await?).unwrap_or_default();
    anyhow::ensure!(
        value.is_object(),
        "the response is not a JSON object; is the server a Kubernetes API server?"
    );
    Ok(value)
}

/// Converts an unsuccessful response to an error.
pub(crate) async fn rejection(response: Response<Body>) -> anyhow::Error {
    let code = response.status();
    let body = collect(response).await.unwrap_or_default();
    let status = serde_json::from_slice(&body).ok().filter(|status: &Value| status["kind"] == "Status");
    let plain = || json!({"code": code.as_u16(), "message": format!("{code}: {}", String::from_utf8_lossy(&body).trim())});
    anyhow!(StatusError { status: status.unwrap_or_else(plain) })
}

/// A response body, line by line.
pub(crate) struct Lines {
    body: Body,
    buffer: Vec<u8>,
    /// The offset of the next line, and the offset up to which it has no line feed.
    start: usize,
    searched: usize,
}

impl Lines {
    /// Returns the next line with its line feed, which the last one may lack.
    pub(crate) async fn next(&mut self) -> Result<Option<&[u8]>> {
        let end = loop {
            if let Some(at) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                break self.searched + at + 1;
            }
            self.buffer.drain(..std::mem::take(&mut self.start));
            self.searched = self.buffer.len();
            match self.body.frame().await.transpose().context("the response was interrupted")? {
                Some(frame) => self.buffer.extend(frame.into_data().unwrap_or_default()),
                None => break self.buffer.len(),
            }
            anyhow::ensure!(self.buffer.len() <= RESPONSE_BYTES_MAX, "a line of the response is too long");
        };
        self.searched = end;
        let start = std::mem::replace(&mut self.start, end);
        Ok(Some(&self.buffer[start..end]).filter(|line| !line.is_empty()))
    }
}
