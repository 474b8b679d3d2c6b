//! Key history: the author and timestamp of each revision, and lookup of revisions by time. etcd has no
//! equivalent.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::ids::Revision;
use crate::kv::EventKind;
use crate::txn::Author;

/// The time at which an entry was appended to the log, in milliseconds since the Unix epoch on the leader's
/// wall clock.
///
/// It is informational and never used for safety: it can go backward after a leader change or a clock step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WrittenAt(pub u64);

impl WrittenAt {
    /// An unknown time.
    pub const UNKNOWN: WrittenAt = WrittenAt(0);

    /// Converts a wall-clock time. Times before 1970 become [`WrittenAt::UNKNOWN`].
    pub fn of(time: SystemTime) -> WrittenAt {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        WrittenAt(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the wall-clock time, or `None` if it is unknown.
    pub fn time(self) -> Option<SystemTime> {
        match self {
            WrittenAt::UNKNOWN => None,
            WrittenAt(millis) => SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)),
        }
    }
}

impl Display for WrittenAt {
    /// Formats the time as RFC 3339 in UTC: `2026-01-02T03:04:05.678Z`.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let WrittenAt(millis) = *self;
        let (days, of_day) = (millis / 86_400_000, millis % 86_400_000);
        // Days-to-civil conversion with 400-year eras. Years start in March, so a leap day is the last day of
        // its year.
        let day = days + 719_468;
        let (era, day) = (day / 146_097, day % 146_097);
        let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let day = day - (153 * month + 2) / 5 + 1;
        let month = if month < 10 { month + 3 } else { month - 9 };
        let year = year + era * 400 + u64::from(month <= 2);
        let (hour, minute) = (of_day / 3_600_000, of_day / 60_000 % 60);
        let (second, milli) = (of_day / 1000 % 60, of_day % 1000);
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z")
    }
}

/// One change in the history of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision of the change.
    pub revision: Revision,
    /// Put or delete.
    pub kind: EventKind,
    /// The size of the value in bytes, or 0 for a delete.
    pub value_bytes: u64,
    /// The time of the change.
    pub at: WrittenAt,
    /// The author of the change. All fields are empty if it is unknown.
    pub author: Author,
}

/// The uncompacted history of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyHistory {
    /// The changes, oldest first. The first may predate the compacted revision, in which case it is the value
    /// that the key had at that revision and has no timestamp or author.
    pub versions: Vec<KeyVersion>,
    /// Whether older changes were omitted because of the limit.
    pub more: bool,
    /// The oldest readable revision.
    pub oldest: Revision,
    /// The current revision.
    pub revision: Revision,
}

/// A failure to resolve a time to a revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// All revisions from that time have been compacted.
    #[error("the requested time has been compacted: the oldest available revision is {oldest}{}", timestamp_suffix(*.at))]
    TooOld {
        /// The oldest readable revision.
        oldest: Revision,
        /// The earliest known timestamp, or [`WrittenAt::UNKNOWN`].
        at: WrittenAt,
    },
    /// This replica has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

fn timestamp_suffix(at: WrittenAt) -> String {
    match at {
        WrittenAt::UNKNOWN => String::new(),
        at => format!(", written at {at}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_format_as_rfc_3339() {
        let check = |millis: u64, text: &str| assert_eq!(WrittenAt(millis).to_string(), text);
        check(0, "1970-01-01T00:00:00.000Z");
        check(951_782_399_999, "2000-02-28T23:59:59.999Z");
        check(951_782_400_000, "2000-02-29T00:00:00.000Z");
        check(951_868_800_000, "2000-03-01T00:00:00.000Z");
        check(1_767_323_045_678, "2026-01-02T03:04:05.678Z");
        check(4_107_542_399_000, "2100-02-28T23:59:59.000Z");
        check(4_107_542_400_000, "2100-03-01T00:00:00.000Z");
    }
}
