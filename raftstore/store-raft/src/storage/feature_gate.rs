//! The cluster feature level, which gates the entry encodings that the leader may use. It is raised by apply
//! and by [`crate::membership::feature_negotiation`].

use std::sync::atomic::{AtomicU32, Ordering};

use crate::encoding::envelope::{BATCHED_LEVEL, STAMPED_LEVEL};

/// The highest feature level that all members are known to support, or 0 if unknown.
#[derive(Debug, Default)]
pub(crate) struct FeatureGate(AtomicU32);
impl FeatureGate {
    /// Returns whether the leader may prefix proposals with a timestamp.
    pub(crate) fn allows_timestamps(&self) -> bool {
        self.reached() >= STAMPED_LEVEL
    }

    /// Returns whether the leader may batch several proposals into one entry.
    pub(crate) fn allows_batching(&self) -> bool {
        self.reached() >= BATCHED_LEVEL
    }

    pub(crate) fn reached(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that all members support `level`, either because they reported it or because an entry that
    /// requires it was committed.
    pub(crate) fn raise(&self, level: u32) {
        if self.reached() < level {
            self.0.fetch_max(level, Ordering::Relaxed);
            tracing::debug!(level, "cluster feature level raised");
        }
    }
}
