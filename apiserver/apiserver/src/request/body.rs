//! Reading request bodies within the size limit, and parsing them as JSON, YAML or protobuf.

use apimachinery::{ApiError, GroupVersionKind, decode};
use axum::body::Body;
use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt;
use serde_json::Value;

use crate::flow_control::{Account, Purpose, SMALL_BYTES};
use crate::request::negotiate::{self, BodyEncoding, Encoding};

/// Maximum size of a request body, the same as upstream's.
pub(crate) const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Reads a request body of at most [`BODY_BYTES_MAX`] bytes. If it is large, it is charged to `account` as it
/// arrives. The caller applies the timeout.
pub(crate) async fn read_body(mut body: Body, account: Option<&Account>) -> Result<Bytes, ApiError> {
    let too_large = || ApiError::request_entity_too_large(BODY_BYTES_MAX);
    let declared = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    let length_max = declared.unwrap_or(BODY_BYTES_MAX);
    if length_max > BODY_BYTES_MAX {
        return Err(too_large());
    }
    let mut content = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame
            .map_err(|error| ApiError::bad_request(format!("failed to read the request body: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let length = content.len() + data.len();
        if length > BODY_BYTES_MAX {
            return Err(too_large());
        }
        if let Some(account) = account
            && length > SMALL_BYTES
        {
            // As in the banker's algorithm, a body grows only while its rest would fit too. Otherwise partial bodies
            // could fill the share and wait for each other. Twice the rest allows for other charges in the meantime.
            let headroom = 2 * length_max.saturating_sub(length);
            let grant = Box::pin(account.charge(Purpose::Body, data.len(), headroom));
            account.keep(account.queue_for(grant).await?);
        }
        // A handler reads a body that has been received already, in one piece.
        if account.is_none() && declared == Some(data.len()) {
            return Ok(data);
        }
        // A copy, because a small slice would keep a large buffer of the connection allocated.
        content.extend_from_slice(&data);
    }
    content.shrink_to_fit();
    Ok(content.into())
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
