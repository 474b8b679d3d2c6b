//! The event trace of a run and its hash, which must be identical for two runs of a seed.

use std::collections::VecDeque;
use std::fmt::{self, Arguments, Write};
use std::time::Duration;

use super::tag::Tag;

/// Hashes all events and keeps the most recent ones as text.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: Hash,
    events: u64,
    lines: VecDeque<String>,
    lines_max: usize,
}

impl Trace {
    pub(crate) fn new(lines_max: usize) -> Trace {
        Trace { hash: Hash(0xcbf2_9ce4_8422_2325), events: 0, lines: VecDeque::new(), lines_max }
    }

    /// Adds an event to the hash only, for events too frequent to keep as text.
    pub(crate) fn tick(&mut self, now: u64, what: u64) {
        self.events += 1;
        self.hash.number(now);
        self.hash.number(what);
    }

    /// Adds an event.
    pub(crate) fn record(&mut self, now: u64, tag: Tag, what: Arguments<'_>) {
        self.events += 1;
        self.hash.number(now);
        self.hash.number(tag.0);
        // Hashing cannot fail.
        self.hash.write_fmt(what).ok();
        if self.lines_max > 0 {
            if self.lines.len() == self.lines_max {
                self.lines.pop_front();
            }
            self.lines.push_back(format!("{:>14?} {tag}: {what}", Duration::from_nanos(now)));
        }
    }

    pub(crate) fn finish(self) -> (u64, u64, Vec<String>) {
        (self.hash.0, self.events, self.lines.into())
    }
}

/// FNV-1a.
#[derive(Debug)]
struct Hash(u64);

impl Hash {
    fn byte(&mut self, byte: u8) {
        self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }

    fn number(&mut self, number: u64) {
        for byte in number.to_le_bytes() {
            self.byte(byte);
        }
    }
}

impl Write for Hash {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.byte(byte);
        }
        Ok(())
    }
}
