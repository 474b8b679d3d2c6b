//! Serialization of this crate's types: a format version byte followed by bincode 1.3 with fixed options.
//!
//! Decoding rejects unknown versions, trailing bytes and oversized lengths, and never panics on any input.

use bincode::Options;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Size limit for any message or stored value, in bytes.
pub(crate) const MESSAGE_BYTES_MAX: u64 = 256 << 20;

/// A decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    /// The input is empty.
    #[error("empty message")]
    Empty,
    /// The format version is unknown, typically because a newer release wrote it.
    #[error("unsupported message format {found}; this release supports up to {known}")]
    Format {
        /// The version found.
        found: u8,
        /// The highest supported version.
        known: u8,
    },
    /// The input is not a valid encoding of the expected type.
    #[error("malformed message: {0}")]
    Malformed(String),
}

/// Encodes `value`, prefixed with the version byte `format`.
pub(crate) fn encode<T: Serialize>(format: u8, value: &T) -> Bytes {
    let size = options().serialized_size(value).expect("invariant: values serialize within the size limit");
    let mut out = Vec::with_capacity(1 + size as usize);
    out.push(format);
    // With a limit, bincode would compute the size a second time.
    options()
        .with_no_limit()
        .serialize_into(&mut out, value)
        .expect("invariant: serializing to a Vec succeeds");
    Bytes::from(out)
}

/// Decodes the output of [`encode`], which must have version `known`.
pub(crate) fn decode<T: DeserializeOwned>(known: u8, bytes: &[u8]) -> Result<T, CodecError> {
    let (&found, rest) = bytes.split_first().ok_or(CodecError::Empty)?;
    if found != known {
        return Err(CodecError::Format { found, known });
    }
    options().deserialize(rest).map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Decodes the leading fields of the output of [`encode`], and ignores the rest.
pub(crate) fn decode_prefix<T: DeserializeOwned>(known: u8, bytes: &[u8]) -> Option<T> {
    options().allow_trailing_bytes().deserialize(bytes.strip_prefix(&[known])?).ok()
}

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_varint_encoding().with_limit(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_malformed_input() {
        let bytes = encode(1, &(7u64, "text".to_owned()));
        assert_eq!(decode::<(u64, String)>(1, &bytes), Ok((7, "text".to_owned())));
        assert_eq!(decode::<(u64, String)>(2, &bytes), Err(CodecError::Format { found: 1, known: 2 }));
        assert_eq!(decode::<(u64, String)>(1, &[]), Err(CodecError::Empty));
        let longer = [&bytes[..], b"x"].concat();
        assert!(decode::<(u64, String)>(1, &longer).is_err(), "trailing bytes");
        assert!(decode::<(u64, String)>(1, &bytes[..bytes.len() - 1]).is_err(), "truncated");
        assert!(
            decode::<Vec<u64>>(1, &[1, 253, 255, 255, 255, 255, 255, 255, 255, 255]).is_err(),
            "oversized length"
        );
    }
}
