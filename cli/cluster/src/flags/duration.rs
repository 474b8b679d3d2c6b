//! The parser for duration flags.

use std::time::Duration;

use anyhow::Result;
use jiff::SignedDuration;

/// Parses a non-negative duration such as `50s` or `1h30m`.
pub fn duration(text: &str) -> Result<Duration> {
    let duration: SignedDuration = text.parse()?;
    Ok(Duration::try_from(duration)?)
}
