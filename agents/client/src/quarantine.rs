//! Sets aside objects that repeatedly kill the process that reconciles them (ADR 8). There is no upstream
//! counterpart.
//!
//! While a sync is on the CPU, its [`Suspect`] is in the **journal**, a file that the supervisor reads after the
//! process has died. The supervisor counts [`Strikes`] and tells the next process what to set aside. The journal
//! belongs to the process, like a panic hook, and assumes that all syncs run on one thread.

use std::collections::VecDeque;
use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use component_base::env;
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::event_recorder::Recorder;
use crate::informer::ObjectKey;

/// The delay after which a key that is set aside is checked again, since not every change enqueues it.
pub const RECHECK_DELAY: Duration = Duration::from_secs(30);
/// The number of deaths after which an object is set aside. A single one may be a coincidence.
const STRIKES_MAX: u32 = 2;
/// The time after which deaths are forgotten, because the cause may have been another object.
const STRIKE_LIFETIME: Duration = Duration::from_secs(3600);
/// The maximum number of objects whose deaths are remembered.
const SUSPECTS_MAX: usize = 256;
const JOURNAL_BYTES_MAX: usize = 4096;

static JOURNAL: OnceLock<File> = OnceLock::new();
static SET_ASIDE: RwLock<Vec<Suspect>> = RwLock::new(Vec::new());

/// One version of an object in the hands of one controller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspect {
    /// The name of the controller or scheduler.
    pub controller: String,
    /// The work queue key.
    pub key: String,
    /// The object's resourceVersion, or `None` if the key names no cached object.
    pub version: Option<String>,
}

impl Suspect {
    /// Reads the sync that was running when the process that wrote `journal` died.
    pub fn from_journal(journal: &File) -> io::Result<Option<Suspect>> {
        let mut bytes = [0; JOURNAL_BYTES_MAX];
        let length = journal.read_at(&mut bytes, 0)?;
        let line = bytes[..length].split(|byte| *byte == b'\n').next().unwrap_or_default();
        Ok(serde_json::from_slice(line).ok())
    }
}

/// Makes this process record its syncs in `journal`. Only the first call has an effect.
pub fn set_journal(journal: File) {
    let _ = JOURNAL.set(journal);
}

/// Replaces the objects that this process does not sync.
pub fn set_aside(suspects: Vec<Suspect>) {
    *SET_ASIDE.write() = suspects;
}

/// Runs `sync` under the journal. If the object is set aside, records an Event instead and returns `None`; the
/// caller then enqueues the key after [`RECHECK_DELAY`].
pub async fn guard<F: Future>(
    controller: &str,
    key: &ObjectKey,
    object: Option<ObjectReference>,
    recorder: &Recorder,
    sync: F,
) -> Option<F::Output> {
    let version = object.as_ref().and_then(|object| object.resource_version.clone());
    let suspect = Suspect { controller: controller.to_owned(), key: key.to_string(), version };
    if SET_ASIDE.read().contains(&suspect) {
        if let Some(object) = object {
            let message = format!(
                "{key} is set aside because {controller} repeatedly crashed, hung or ran out of memory while \
                 processing it; it is retried when it changes, or after an hour"
            );
            recorder.record(&object, "Warning", "SetAside", &message, env::now()).await;
        }
        return None;
    }
    let Some(journal) = JOURNAL.get() else { return Some(sync.await) };
    let mut line = serde_json::to_vec(&suspect).expect("invariant: strings serialize");
    line.push(b'\n');
    let mut sync = pin!(sync);
    let journaled = poll_fn(|context| {
        let _entry = Entry::write(journal, &line);
        sync.as_mut().poll(context)
    });
    Some(journaled.await)
}

/// A line in the journal. It is cleared on drop, which includes a panic that is caught further up.
struct Entry<'a>(&'a File);

impl<'a> Entry<'a> {
    fn write(journal: &'a File, line: &[u8]) -> Entry<'a> {
        // A failure only leaves a death unattributed.
        let _ = journal.write_at(line, 0);
        Entry(journal)
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let _ = self.0.write_at(b"\n", 0);
    }
}

/// The supervisor's count of deaths per object, oldest first.
#[derive(Debug, Default)]
pub struct Strikes(VecDeque<(Suspect, u32, Instant)>);

impl Strikes {
    /// Counts a death and returns whether the object is now set aside. The count survives a change of the
    /// object, because the controller itself may update the status before each death.
    pub fn record(&mut self, suspect: Suspect, now: Instant) -> bool {
        self.0.retain(|(_, _, at)| now.duration_since(*at) < STRIKE_LIFETIME);
        let is_same = |known: &Suspect| known.controller == suspect.controller && known.key == suspect.key;
        let known = self.0.iter().position(|(known, ..)| is_same(known));
        let count = known.and_then(|index| self.0.remove(index)).map_or(1, |(_, count, _)| count + 1);
        if self.0.len() == SUSPECTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((suspect, count, now));
        count >= STRIKES_MAX
    }

    /// Returns the objects that are set aside at `now`.
    pub fn set_aside(&self, now: Instant) -> Vec<Suspect> {
        let counts =
            |count: u32, at: Instant| count >= STRIKES_MAX && now.duration_since(at) < STRIKE_LIFETIME;
        self.0
            .iter()
            .filter(|(_, count, at)| counts(*count, *at))
            .map(|(suspect, ..)| suspect.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_death_sets_the_latest_version_aside_for_an_hour() {
        let suspect = |key: &str, version: &str| Suspect {
            controller: "job-controller".to_owned(),
            key: key.to_owned(),
            version: Some(version.to_owned()),
        };
        let (mut strikes, now) = (Strikes::default(), Instant::now());
        assert!(!strikes.record(suspect("a", "1"), now));
        assert!(!strikes.record(suspect("b", "1"), now));
        assert_eq!(strikes.set_aside(now), []);
        assert!(strikes.record(suspect("a", "2"), now));
        assert_eq!(strikes.set_aside(now), [suspect("a", "2")]);
        assert_eq!(strikes.set_aside(now + STRIKE_LIFETIME), []);
        assert!(!strikes.record(suspect("b", "1"), now + STRIKE_LIFETIME));
    }
}
