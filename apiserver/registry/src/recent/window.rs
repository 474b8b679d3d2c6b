//! The state that the registry keeps to tell which revisions are recent.

use std::collections::VecDeque;
use std::time::Duration;

use store_api::Revision;
use tokio::time::Instant;

/// kube-apiserver compacts every five minutes to the revision of five minutes earlier, so no client counts on more.
pub(super) const WINDOW: Duration = Duration::from_secs(600);
/// How often the window moves. Resolving a time examines every revision in the window.
pub(super) const STEP: Duration = Duration::from_secs(10);

/// What is known about the start of the window.
#[derive(Default)]
pub(crate) struct RecentWindow {
    /// The store's revision at the time of requests, oldest first and at least [`STEP`] apart.
    samples: VecDeque<(Instant, Revision)>,
    /// The start according to the timestamps, and when that was resolved.
    pub(super) resolved: Option<(Instant, Revision)>,
}

impl RecentWindow {
    /// Records the current revision, and returns the oldest one that was seen within the window.
    pub(super) fn sample(&mut self, now: Instant, revision: Revision) -> Revision {
        while self.samples.front().is_some_and(|(at, _)| now - *at > WINDOW) {
            self.samples.pop_front();
        }
        if self.samples.back().is_none_or(|(at, _)| now - *at >= STEP) {
            self.samples.push_back((now, revision));
        }
        self.samples.front().map_or(revision, |(_, oldest)| *oldest)
    }
}
