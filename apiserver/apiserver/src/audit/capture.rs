//! Captures request and response bodies for the audit levels `Request` and `RequestResponse`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use apimachinery::GroupVersionKind;
use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body::{Frame, SizeHint};
use serde_json::Value;

use crate::request::body::{parse_protobuf, parse_value};
use crate::request::negotiate::Encoding;

/// Size of the largest body that is recorded.
pub(super) const BYTES_MAX: usize = 512 * 1024;

/// A body that shows its data to `observe` as it is read, and drops `observe` when it is dropped itself.
pub(super) struct Observed<F> {
    pub(super) body: Body,
    pub(super) observe: F,
}

impl<F: FnMut(&[u8]) + Unpin> http_body::Body for Observed<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            (self.observe)(data);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns an equivalent body, and its content unless that exceeds [`BYTES_MAX`] or cannot be read.
pub(super) async fn peek(body: Body) -> (Body, Option<Bytes>) {
    if http_body::Body::size_hint(&body).lower() > BYTES_MAX as u64 {
        return (body, None);
    }
    let (mut rest, mut content) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = rest.next().await {
        match chunk {
            Ok(chunk) if content.len() + chunk.len() <= BYTES_MAX => content.extend_from_slice(&chunk),
            last => return (Body::from_stream(stream::iter([Ok(content.into()), last]).chain(rest)), None),
        }
    }
    let content = Bytes::from(content);
    (Body::from(content.clone()), Some(content))
}

/// A body that an event is to include.
pub(super) struct Captured {
    /// The field of the event.
    pub(super) field: &'static str,
    /// `None` if the body is too large.
    pub(super) content: Option<Bytes>,
    /// What protobuf is decoded as.
    pub(super) kind: Option<GroupVersionKind>,
}

impl Captured {
    /// Adds the body to `event`, or marks the event as truncated if the body is too large or cannot be decoded.
    pub(super) fn attach(self, event: &mut Value, omit_managed_fields: bool) {
        let Some(mut value) = self.decode() else {
            event["annotations"]["audit.k8s.io/truncated"] = "true".into();
            return;
        };
        if omit_managed_fields {
            remove_managed_fields(&mut value);
            if let Some(items) = value.get_mut("items").and_then(Value::as_array_mut) {
                items.iter_mut().for_each(remove_managed_fields);
            }
        }
        event[self.field] = value;
    }

    fn decode(&self) -> Option<Value> {
        let body = self.content.as_ref()?;
        if body.starts_with(b"k8s\0") {
            return parse_protobuf(body, self.kind.as_ref()?).ok();
        }
        parse_value(body, Encoding::Json).or_else(|_| parse_value(body, Encoding::Yaml)).ok()
    }
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}
