//! A client for S3-compatible storage: `object_store` on the HTTP and TLS stack that the binary already has.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, TryStreamExt};
use http_body_util::BodyExt;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::time::timeout;
use transport::{Body, Client, Connector, Route};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for sending a request, and for each piece of the response.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of the parts of an upload. Some servers require all but the last to be equal.
const PART_BYTES: usize = 8 << 20;

/// Returns a client for `bucket`, configured by the `AWS_*` and proxy environment variables.
pub(super) fn client(bucket: &str) -> Result<Arc<dyn ObjectStore>> {
    let connector = Connector::new(Route::external()).with_timeout(CONNECT_TIMEOUT);
    let builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: 3, ..RetryConfig::default() })
        .with_http_connector(Transport(Client::new(connector, &Client::options())));
    Ok(Arc::new(builder.build().map_err(explain)?))
}

/// Flattens an error, whose message already includes its sources, and names the settings to check.
pub(super) fn explain(error: object_store::Error) -> anyhow::Error {
    let error = error.to_string().replace('\n', " ");
    anyhow!(
        "{error} (S3 is configured by AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY)"
    )
}

/// Uploads an object, holding one part in memory at a time. The object appears only when it is complete.
pub(super) async fn upload(
    store: &dyn ObjectStore,
    path: &Path,
    mut chunks: BoxStream<'static, io::Result<Bytes>>,
) -> Result<()> {
    let mut pending = Bytes::new();
    let mut part = next_part(&mut chunks, &mut pending).await?;
    if part.len() < PART_BYTES {
        return store.put(path, part.into()).await.map(drop).map_err(explain);
    }
    let mut upload = store.put_multipart(path).await.map_err(explain)?;
    let sent = async {
        while !part.is_empty() {
            upload.put_part(part.into()).await.map_err(explain)?;
            part = next_part(&mut chunks, &mut pending).await?;
        }
        upload.complete().await.map(drop).map_err(explain)
    };
    let sent = sent.await;
    if sent.is_err() {
        // The first error is the one to report.
        let _ = upload.abort().await;
    }
    sent
}

async fn next_part(
    chunks: &mut BoxStream<'static, io::Result<Bytes>>,
    pending: &mut Bytes,
) -> io::Result<Vec<u8>> {
    let mut part = Vec::new();
    while part.len() < PART_BYTES {
        if pending.is_empty() {
            let Some(chunk) = chunks.try_next().await? else { break };
            *pending = chunk;
        }
        part.extend_from_slice(&pending.split_to(pending.len().min(PART_BYTES - part.len())));
    }
    Ok(part)
}

#[derive(Clone, Debug)]
struct Transport(Client);

impl HttpConnector for Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let timed_out = |error| HttpError::new(HttpErrorKind::Timeout, error);
        let response =
            timeout(PROGRESS_TIMEOUT, self.0.request(request.map(Body::new))).await.map_err(timed_out)?;
        let response = response.map_err(|error| {
            let kind = match error {
                transport::Error::Http(_) => HttpErrorKind::Interrupted,
                _ => HttpErrorKind::Connect,
            };
            HttpError::new(kind, error)
        })?;
        let ((head, mut body), mut bytes) = (response.into_parts(), Vec::new());
        while let Some(frame) = timeout(PROGRESS_TIMEOUT, body.frame()).await.map_err(timed_out)? {
            let frame = frame.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(HttpResponse::from_parts(head, bytes.into()))
    }
}
