//! Protobuf decoding errors.

use crate::gvk::GroupVersionKind;
use crate::status::{ApiError, quote};

/// A protobuf decoding error. The messages match upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The body is empty.
    #[error("empty data")]
    Empty,
    /// The body contains only the prefix.
    #[error("empty body")]
    EmptyBody,
    /// The body does not start with the prefix.
    #[error("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")]
    NoPrefix,
    /// The envelope names an unknown kind.
    #[error("no kind {} is registered for version {}", quote(kind), quote(api_version))]
    NotRegistered {
        /// The kind in the envelope.
        kind: String,
        /// The API version in the envelope.
        api_version: String,
    },
    /// The input ends in the middle of a field.
    #[error("unexpected EOF")]
    UnexpectedEof,
    /// A varint exceeds 64 bits.
    #[error("proto: integer overflow")]
    Overflow,
    /// A field number is invalid, or a group ends without having started.
    #[error("proto: illegal tag {0} (wire type {1})")]
    IllegalTag(u64, u8),
    /// A field's wire type does not match its declared type.
    #[error("proto: wrong wireType = {wire} for field {field}")]
    WrongWireType {
        /// The wire type that was found.
        wire: u8,
        /// The field name.
        field: String,
    },
    /// The nesting limit was exceeded.
    #[error("proto: messages are nested too deeply")]
    TooDeep,
    /// The decoded object would exceed [`crate::weight::MAX`].
    #[error("{}", crate::weight::EXCEEDED)]
    TooLarge,
    /// A field contains malformed JSON.
    #[error("{0}")]
    Json(String),
    /// A timestamp is outside the supported range.
    #[error("time is out of range: {0} seconds")]
    Time(i64),
}

impl ProtobufError {
    /// Converts the error to a 400 in upstream's wording. `body` is the input that failed to decode.
    pub fn into_api_error(self, expected: &GroupVersionKind, body: &[u8]) -> ApiError {
        if matches!(self, Self::Empty | Self::EmptyBody | Self::NoPrefix) {
            let kind = &expected.kind;
            return ApiError::bad_request(format!(
                "the object provided is unrecognized (must be of type {kind}): {self} ({})",
                summary(body)
            ));
        }
        crate::decode::cannot_be_handled(expected, self)
    }
}

/// Maximum number of body bytes quoted in an error.
const SUMMARY_BYTES: usize = 30;

fn summary(body: &[u8]) -> String {
    if body.is_empty() {
        return "<empty>".to_owned();
    }
    let shown = &body[..body.len().min(SUMMARY_BYTES)];
    let hex = hex::encode(shown);
    if shown.len() < body.len() { format!("{hex} ...") } else { hex }
}
