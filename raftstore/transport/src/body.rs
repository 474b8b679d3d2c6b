//! The body of the requests that are sent and of the responses that are served.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};

use crate::error::BoxError;

/// Any body. The default is empty.
#[derive(Debug, Default)]
pub struct Body(UnsyncBoxBody<Bytes, BoxError>);

impl Body {
    /// Erases the type of `body`.
    pub fn new<B>(body: B) -> Body
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Body(body.map_err(Into::into).boxed_unsync())
    }

    /// Returns a body of known length.
    pub fn full(bytes: impl Into<Bytes>) -> Body {
        Body::new(Full::new(bytes.into()))
    }

    /// Reads the whole body, or fails if it is longer than `bytes_max`. Unlike `BodyExt::collect`, it copies each frame,
    /// so a peer cannot multiply the memory by sending one byte at a time.
    pub fn read(self, bytes_max: usize) -> BoxFuture<'static, Result<Bytes, BoxError>> {
        let mut body = Body::new(Limited::new(self, bytes_max));
        Box::pin(async move {
            let mut content = Vec::new();
            while let Some(frame) = body.frame().await {
                if let Some(data) = frame?.data_ref() {
                    content.extend_from_slice(data);
                }
            }
            Ok(content.into())
        })
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.0).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
