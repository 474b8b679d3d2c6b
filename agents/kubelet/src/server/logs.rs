//! The `/containerLogs` endpoint (`kubectl logs`). The upstream counterpart is `k8s.io/cri-client/pkg/logs`.
//!
//! Each line of a CRI log file is `time stream tag text`. The tag is `P` for a partial line and `F` for a
//! full one.

use std::io::{self, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client::k8s_openapi::api::core::v1::{ContainerState, Pod};
use component_base::env;
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use jiff::Timestamp;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, BufReader};
use tokio::sync::mpsc;
use transport::Body;

use crate::cri::Cri;
use crate::runtime::observed::Container;
use crate::server::channels::{self, Upgrading};
use crate::server::query::Query;
use crate::server::response::HttpError;
use crate::server::state::{Server, observed};
use crate::tree::if_present;

/// Poll interval for a followed file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks that a followed container is still running.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const CHUNK_BYTES: usize = 16 * 1024;
/// Number of chunks buffered for the client. A full buffer pauses reading.
const CHUNKS_MAX: usize = 8;

/// Options of a log request, as in `PodLogOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogOptions {
    pub(crate) follow: bool,
    pub(crate) timestamps: bool,
    pub(crate) tail_lines: Option<u64>,
    pub(crate) since: Option<Timestamp>,
    pub(crate) limit_bytes: Option<u64>,
    /// Restricts the output to `stdout` or `stderr`.
    pub(crate) stream: Option<&'static str>,
}

impl LogOptions {
    fn parse(query: &Query, now: Timestamp) -> Result<LogOptions, HttpError> {
        let since_time = match query.get("sinceTime").filter(|text| !text.is_empty()) {
            Some(text) => Some(
                text.parse()
                    .map_err(|_| HttpError::bad_request(format!("sinceTime: invalid timestamp {text:?}")))?,
            ),
            None => None,
        };
        let since_seconds = query.number("sinceSeconds")?.map(|seconds| {
            let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
            now.checked_sub(jiff::SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MIN)
        });
        Ok(LogOptions {
            follow: query.flag("follow"),
            timestamps: query.flag("timestamps"),
            tail_lines: query.number("tailLines")?,
            since: since_time.or(since_seconds),
            limit_bytes: query.number("limitBytes")?,
            stream: match query.get("stream") {
                Some("Stdout") => Some("stdout"),
                Some("Stderr") => Some("stderr"),
                _ => None,
            },
        })
    }
}

pub(crate) async fn handle(
    server: &Arc<Server>,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let options = LogOptions::parse(query, env::now())?;
    let name = pod.metadata.name.clone().unwrap_or_default();
    let slot = server.stream_slot(pod)?;
    let observed = observed(server, pod).await?;
    let newest = observed.newest(container);
    let target: Option<&Container> = if query.flag("previous") {
        // While a container waits to restart, its newest instance is the previous one.
        if is_waiting(pod, container) { newest } else { observed.previous(container) }
    } else {
        newest
    };
    let Some(target) = target else {
        return Err(HttpError::bad_request(if query.flag("previous") {
            format!("previous terminated container {container:?} in pod {name:?} not found")
        } else {
            format!(
                "container {container:?} in pod {name:?} is waiting to start: {}",
                waiting_reason(pod, container)
            )
        }));
    };

    let (sender, mut receiver) = mpsc::channel::<io::Result<Bytes>>(CHUNKS_MAX);
    let log =
        Log { path: target.log_path.clone(), id: target.id.clone(), cri: Some(server.node.cri.clone()) };
    server.spawn_stream(slot.clone(), async move {
        if let Err(error) = log.read(&options, &sender).await {
            // The client may have disconnected already.
            let _ = sender.send(Err(error)).await;
        }
    });
    if channels::wants(&request, "websocket") {
        let (response, upgrading) = channels::accept(request, &channels::PLAIN)?;
        server.spawn_stream(slot, send_messages(upgrading, receiver));
        return Ok(response);
    }
    let stream = futures::stream::poll_fn(move |context| {
        // An unread body keeps its connection after the log has been read.
        let _held = &slot;
        receiver.poll_recv(context)
    });
    let body = StreamBody::new(futures::StreamExt::map(stream, |chunk| chunk.map(Frame::data)));
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

/// Streams a log over a WebSocket.
async fn send_messages(upgrading: Upgrading, mut log: mpsc::Receiver<io::Result<Bytes>>) {
    let Ok((mut sender, mut receiver)) = upgrading.done().await else { return };
    loop {
        tokio::select! {
            chunk = log.recv() => {
                // The log has ended or reading failed.
                let Some(Ok(chunk)) = chunk else { return receiver.linger(sender.close()).await };
                if !sender.send_plain(chunk).await {
                    return;
                }
            }
            received = receiver.next() => {
                if received.is_none() {
                    return;
                }
            }
        }
    }
}

fn state<'a>(pod: &'a Pod, container: &str) -> Option<&'a ContainerState> {
    let status = pod.status.as_ref()?;
    let lists =
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    let mut all = lists.into_iter().flatten().flatten();
    all.find(|status| status.name == container)?.state.as_ref()
}

fn is_waiting(pod: &Pod, container: &str) -> bool {
    state(pod, container).is_some_and(|state| state.waiting.is_some())
}

/// Returns upstream's explanation of why a container has no log yet.
fn waiting_reason<'a>(pod: &'a Pod, container: &str) -> &'a str {
    let waiting = state(pod, container).and_then(|state| state.waiting.as_ref());
    match waiting.and_then(|waiting| waiting.reason.as_deref()) {
        Some("ErrImagePull") => "image can't be pulled",
        Some("ImagePullBackOff") => "trying and failing to pull image",
        reason => reason.unwrap_or("ContainerCreating"),
    }
}

/// A container's log file.
pub(crate) struct Log {
    pub(crate) path: PathBuf,
    /// Container ID. Following stops when the container exits, or at EOF if `cri` is `None`.
    pub(crate) id: String,
    pub(crate) cri: Option<Arc<dyn Cri>>,
}

impl Log {
    /// Sends the requested part of the log to `to`. Returns early if the receiver is dropped.
    pub(crate) async fn read(
        &self,
        options: &LogOptions,
        to: &mpsc::Sender<io::Result<Bytes>>,
    ) -> io::Result<()> {
        // A container that never started has no log file.
        let Some(mut file) = if_present(File::open(&self.path).await)? else { return Ok(()) };
        if let Some(lines) = options.tail_lines {
            let from = tail_offset(&mut file, lines).await?;
            file.seek(SeekFrom::Start(from)).await?;
        }
        let mut inode = file.metadata().await?.ino();
        let mut reader = BufReader::new(file);
        let mut out =
            Output { options: options.clone(), left: options.limit_bytes, chunk: BytesMut::new(), to };
        let mut line = Vec::new();
        let mut checked_at = tokio::time::Instant::now();
        let mut running = options.follow;
        // The container may have written more lines since the tail was located.
        let mut lines_left = options.tail_lines.filter(|_| !options.follow);
        loop {
            if lines_left == Some(0) {
                out.flush().await;
                return Ok(());
            }
            let count = reader.read_until(b'\n', &mut line).await?;
            if count > 0 && line.ends_with(b"\n") {
                if !out.entry(&line).await {
                    return Ok(());
                }
                line.clear();
                lines_left = lines_left.map(|left| left - 1);
                continue;
            }
            // EOF, or a partially written entry.
            if !out.flush().await || !options.follow {
                return Ok(());
            }
            let current = tokio::fs::metadata(&self.path).await.map(|metadata| metadata.ino()).ok();
            if count == 0 && current.is_some_and(|current| current != inode) {
                // The log was rotated and the old file is fully read; switch to the new one.
                let file = File::open(&self.path).await?;
                inode = file.metadata().await?.ino();
                reader = BufReader::new(file);
                line.clear();
                continue;
            }
            if count == 0 && !running {
                return Ok(());
            }
            if checked_at.elapsed() >= STATUS_INTERVAL {
                checked_at = tokio::time::Instant::now();
                // The file is read once more after this check, so that no final lines are lost.
                running = self.is_running().await;
            }
            tokio::select! {
                () = to.closed() => return Ok(()),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn is_running(&self) -> bool {
        let Some(cri) = &self.cri else { return false };
        let running = i32::from(k8s_cri::v1::ContainerState::ContainerRunning);
        match cri.container_status(&self.id).await {
            Ok(status) => status.is_some_and(|status| status.state == running),
            // Keep following while the state is unknown.
            Err(_) => true,
        }
    }
}

struct Output<'a> {
    options: LogOptions,
    left: Option<u64>,
    chunk: BytesMut,
    to: &'a mpsc::Sender<io::Result<Bytes>>,
}

impl Output<'_> {
    /// Processes one line of the file. Returns false once the byte limit is reached or the client is gone.
    async fn entry(&mut self, line: &[u8]) -> bool {
        let Some(entry) = Entry::parse(line) else { return true };
        let too_old = self.options.since.is_some_and(|since| entry.time().is_some_and(|time| time < since));
        if too_old || self.options.stream.is_some_and(|stream| stream.as_bytes() != entry.stream) {
            return true;
        }
        if self.options.timestamps {
            self.chunk.extend_from_slice(entry.timestamp);
            self.chunk.extend_from_slice(b" ");
        }
        self.chunk.extend_from_slice(entry.text);
        if !entry.partial {
            self.chunk.extend_from_slice(b"\n");
        }
        if let Some(left) = self.left
            && self.chunk.len() as u64 >= left
        {
            self.chunk.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            self.flush().await;
            return false;
        }
        self.chunk.len() < CHUNK_BYTES || self.flush().await
    }

    async fn flush(&mut self) -> bool {
        if self.chunk.is_empty() {
            return !self.to.is_closed();
        }
        let chunk = self.chunk.split().freeze();
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(chunk.len() as u64);
        }
        self.to.send(Ok(chunk)).await.is_ok()
    }
}

/// One line of a CRI log file.
#[derive(Debug, PartialEq, Eq)]
struct Entry<'a> {
    timestamp: &'a [u8],
    stream: &'a [u8],
    partial: bool,
    text: &'a [u8],
}

impl<'a> Entry<'a> {
    fn parse(line: &'a [u8]) -> Option<Entry<'a>> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let mut parts = line.splitn(4, |byte| *byte == b' ');
        let (timestamp, stream, tag) = (parts.next()?, parts.next()?, parts.next()?);
        let text = parts.next().unwrap_or_default();
        Some(Entry { timestamp, stream, partial: tag.starts_with(b"P"), text })
    }

    fn time(&self) -> Option<Timestamp> {
        std::str::from_utf8(self.timestamp).ok()?.parse().ok()
    }
}

/// Returns the offset at which the last `lines` lines start.
async fn tail_offset(file: &mut File, lines: u64) -> io::Result<u64> {
    const BLOCK: u64 = 4096;
    let size = file.metadata().await?.len();
    if lines == 0 {
        return Ok(size);
    }
    let mut block = Vec::new();
    let mut end = size;
    let mut found = 0;
    while end > 0 {
        let start = end.saturating_sub(BLOCK);
        file.seek(SeekFrom::Start(start)).await?;
        block.clear();
        (&mut *file).take(end - start).read_to_end(&mut block).await?;
        for (index, byte) in block.iter().enumerate().rev() {
            let at = start + index as u64;
            // A trailing newline does not start another line.
            if *byte == b'\n' && at + 1 < size {
                found += 1;
                if found == lines {
                    return Ok(at + 1);
                }
            }
        }
        end = start;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = "2026-01-01T00:00:01.5Z stdout F one\n\
        2026-01-01T00:00:02Z stderr P tw\n\
        2026-01-01T00:00:02Z stderr F o\n\
        2026-01-01T00:00:03Z stdout F three words here\n";

    async fn check(options: LogOptions, expected: &str) -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("0.log");
        std::fs::write(&path, LINES)?;
        let (sender, mut receiver) = mpsc::channel(64);
        Log { path, id: String::new(), cri: None }.read(&options, &sender).await?;
        drop(sender);
        let mut text = Vec::new();
        while let Some(chunk) = receiver.recv().await {
            text.extend_from_slice(&chunk?);
        }
        assert_eq!(String::from_utf8_lossy(&text), expected, "{options:?}");
        Ok(())
    }

    #[tokio::test]
    async fn log_options_filter_the_output() -> io::Result<()> {
        let options = LogOptions::default();
        check(options.clone(), "one\ntwo\nthree words here\n").await?;
        check(LogOptions { tail_lines: Some(1), ..options.clone() }, "three words here\n").await?;
        check(LogOptions { tail_lines: Some(0), ..options.clone() }, "").await?;
        check(LogOptions { tail_lines: Some(99), ..options.clone() }, "one\ntwo\nthree words here\n").await?;
        check(LogOptions { limit_bytes: Some(6), ..options.clone() }, "one\ntw").await?;
        check(LogOptions { stream: Some("stdout"), ..options.clone() }, "one\nthree words here\n").await?;
        let since = "2026-01-01T00:00:02.5Z".parse().ok();
        check(LogOptions { since, timestamps: true, ..options }, "2026-01-01T00:00:03Z three words here\n")
            .await
    }

    #[tokio::test]
    async fn tail_excludes_lines_written_during_the_read() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let lines =
            |count| format!("2026-01-01T00:00:01Z stdout F {}\n", "x".repeat(CHUNK_BYTES)).repeat(count);
        std::fs::write(file.path(), lines(6))?;
        let (sender, mut receiver) = mpsc::channel(1);
        let log = Log { path: file.path().to_owned(), id: String::new(), cri: None };
        let read =
            async move { log.read(&LogOptions { tail_lines: Some(4), ..Default::default() }, &sender).await };
        let receive = async {
            let mut received = 0;
            while receiver.recv().await.is_some() {
                received += 1;
                if received == 1 {
                    io::Write::write_all(&mut file.as_file(), lines(9).as_bytes())?;
                }
            }
            Ok(received)
        };
        assert_eq!(tokio::try_join!(read, receive)?.1, 4);
        Ok(())
    }

    #[test]
    fn missing_log_error_explains_the_waiting_reason() {
        let check = |reason: &str, expected: &str| {
            let state = serde_json::json!({ "waiting": { "reason": reason } });
            let status = serde_json::json!({ "ephemeralContainerStatuses": [{
                "name": "d", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            }] });
            let pod = serde_json::json!({ "metadata": {}, "status": status });
            let pod: Pod = serde_json::from_value(pod).expect("valid pod");
            assert_eq!(waiting_reason(&pod, "d"), expected);
            assert_eq!(waiting_reason(&pod, "c"), "ContainerCreating");
        };
        check("ImagePullBackOff", "trying and failing to pull image");
        check("CreateContainerConfigError", "CreateContainerConfigError");
    }
}
