//! The past: who made a revision and when, what became of a key, and how a time becomes a revision.

use std::fmt::{self, Display, Formatter};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::ids::Revision;
use crate::kv::EventKind;
use crate::txn::Author;

/// When an entry entered the log: milliseconds since the Unix epoch, by the wall clock of the member that
/// led. For people, never for safety: after a change of leader, or when a clock is set, it may be earlier
/// than that of the entry before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WrittenAt(pub u64);

impl WrittenAt {
    /// It is not known.
    pub const UNKNOWN: WrittenAt = WrittenAt(0);

    /// Of a wall clock; unknown if that stands before 1970.
    pub fn of(time: SystemTime) -> WrittenAt {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        WrittenAt(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// The time, if it is known.
    pub fn time(self) -> Option<SystemTime> {
        match self {
            WrittenAt::UNKNOWN => None,
            WrittenAt(millis) => SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis)),
        }
    }
}

impl Display for WrittenAt {
    /// In UTC, as RFC 3339 has it: `2026-01-02T03:04:05.678Z`.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let WrittenAt(millis) = *self;
        let (days, of_day) = (millis / 86_400_000, millis % 86_400_000);
        // Years begin in March, so that a leap day is the last of its year; eras have 400 years.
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

/// What became of a key in one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision.
    pub revision: Revision,
    /// Put or delete.
    pub kind: EventKind,
    /// Bytes of the value; 0 for a delete.
    pub value_bytes: u64,
    /// When it was made.
    pub at: WrittenAt,
    /// By whom; nothing in it where that is not known.
    pub author: Author,
}

/// The past of a key, as far as it is not compacted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyHistory {
    /// Oldest first. The first may be older than what is compacted: it is the value that the key had then.
    /// Of such a one only the revision is known, not when it was made and by whom.
    pub versions: Vec<KeyVersion>,
    /// Whether the limit left older ones out.
    pub more: bool,
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// The newest.
    pub revision: Revision,
}

/// Why there is no revision for a time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// Of that time nothing is there any more.
    #[error("that time has been compacted: the oldest revision still there is {oldest}{}", made(*.at))]
    TooOld {
        /// The oldest revision that can be read.
        oldest: Revision,
        /// The earliest time of which something is known, if there is one.
        at: WrittenAt,
    },
    /// This replica has stopped.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

fn made(at: WrittenAt) -> String {
    match at {
        WrittenAt::UNKNOWN => String::new(),
        at => format!(", made at {at}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_rfc_3339_has_them() {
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
