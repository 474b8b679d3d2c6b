//! The parsers for duration flags, which take Go's notation, such as `50s` or `1h30m`.

use client::duration::{DurationError, parse_nanos};
use jiff::SignedDuration;

pub use client::duration::parse as duration;

/// Parses a duration that is added to timestamps.
pub fn signed_duration(text: &str) -> Result<SignedDuration, DurationError> {
    parse_nanos(text).map(SignedDuration::from_nanos)
}
