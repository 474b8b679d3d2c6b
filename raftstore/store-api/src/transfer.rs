//! The slowest link between members that the store supports (ADR 30).

use std::time::Duration;

/// The rate in bytes per second, 128 kbit/s, at or above which a transfer between two members never times out.
pub const TRANSFER_RATE_MIN: u64 = 16_000;

/// Returns the time that `bytes` need at [`TRANSFER_RATE_MIN`].
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / TRANSFER_RATE_MIN)
}
