//! Reading request bodies with size and time limits, and parsing them as JSON, YAML or protobuf.

use std::time::Duration;

use apimachinery::{ApiError, GroupVersionKind, decode};
use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::Value;

use crate::request::negotiate::{self, BodyEncoding, Encoding};

/// Maximum size of a request body, the same as upstream's.
pub(crate) const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Maximum time to receive a request body. Shorter than the request timeout.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a request body of at most [`BODY_BYTES_MAX`] bytes.
pub(crate) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    if http_body::Body::size_hint(&body).lower() > BODY_BYTES_MAX as u64 {
        return Err(ApiError::request_entity_too_large(BODY_BYTES_MAX));
    }
    let collected = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, BODY_BYTES_MAX).collect())
        .await
        .map_err(|_| ApiError::timeout("timed out reading the request body", 0))?;
    match collected {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(ApiError::request_entity_too_large(BODY_BYTES_MAX))
        }
        Err(error) => Err(ApiError::bad_request(format!("failed to read the request body: {error}"))),
    }
}

/// Parses the DeleteOptions in a request body, or returns `None` if the body is blank.
pub(crate) fn parse_delete_options(body: &[u8], encoding: BodyEncoding) -> Result<Option<Value>, ApiError> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Ok(None);
    }
    match encoding {
        BodyEncoding::Text(encoding) => parse_value(body, encoding).map(Some),
        BodyEncoding::Protobuf => {
            parse_protobuf(body, &GroupVersionKind::new("", "v1", "DeleteOptions")).map(Some)
        }
    }
}

/// Parses a protobuf body. Only built-in kinds have a protobuf encoding.
pub(crate) fn parse_protobuf(body: &[u8], expected: &GroupVersionKind) -> Result<Value, ApiError> {
    let messages = kinds::protobuf::messages();
    if !messages.has(expected) {
        return Err(ApiError::unsupported_media_type(&negotiate::SERVED));
    }
    messages.decode(body, expected).map_err(|error| error.into_api_error(expected, body))
}

/// Parses a JSON or YAML body.
pub(crate) fn parse_value(body: &[u8], encoding: Encoding) -> Result<Value, ApiError> {
    match encoding {
        Encoding::Json => decode::from_slice(body)
            .map(|(value, _)| value)
            .map_err(|error| ApiError::bad_request(format!("the request body is not valid JSON: {error}"))),
        Encoding::Yaml => apimachinery::yaml::parse(body)
            .map_err(|error| ApiError::bad_request(format!("the request body is not valid YAML: {error}"))),
    }
}
