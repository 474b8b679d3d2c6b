//! Protobuf responses, which client-go requests for built-in kinds. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/runtime/serializer/protobuf`.
//!
//! Objects are stored as JSON, so protobuf costs a decode that JSON does not. Xebec's own agents request JSON.

use apimachinery::{ApiError, object, protobuf};
use axum::body::Body;
use http::{Response, StatusCode};
use kinds::protobuf::messages;
use serde_json::Value;

use crate::response;

/// Builds a response, or returns `None` if the value's kind has no protobuf encoding.
pub(crate) fn value(code: StatusCode, value: &Value) -> Option<Response<Body>> {
    Some(response::bytes(code, protobuf::MEDIA_TYPE, messages().encode(value)?))
}

/// Appends a watch event as one frame.
pub(crate) fn write_event(event_type: &str, value: &Value, out: &mut Vec<u8>) -> Result<(), ApiError> {
    let encoded = messages().encode(value).ok_or_else(|| unsupported(object::kind(value)))?;
    protobuf::write_watch_event(event_type, &encoded, out);
    Ok(())
}

/// Returns the error for a kind that is marked as having a protobuf encoding but is missing from the table.
pub(crate) fn unsupported(kind: &str) -> ApiError {
    ApiError::internal(format_args!("{kind} has no protobuf encoding; request application/json"))
}
