//! How a master divides its memory (ADR 35). There is no upstream counterpart.

use apiserver::Limits;
use cluster::flags::history::HistoryArgs;
use store::{Builder, Retention};

const MIB: u64 = 1 << 20;
/// Both processes of an idle master, and the caches of a fixed size: log entries, recent old values and watch events.
const FIXED_BYTES: u64 = 64 * MIB;
/// Old values that wait for the disk.
const HISTORY_BACKLOG_BYTES: u64 = 32 * MIB;
/// The memory for the index entries of one retained revision.
const REVISION_BYTES: u64 = 512;
/// The memory for each byte of the quota. One copy is the store's. A second exists while a snapshot arrives, or while a
/// backup holds objects that have been replaced. The third is the controllers', or the plaintext of listed Secrets.
const COPIES: u64 = 3;
/// The range of the default quota. A larger store takes too long to load and to send.
const QUOTA_MIN: u64 = 16 * MIB;
const QUOTA_MAX: u64 = 4096 * MIB;
/// The store's own quota in earlier releases. A store that they filled must still accept the writes that empty it.
const FORMER_QUOTA: u64 = 2048 * MIB;

/// The sizes that follow from a master's memory.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// The cost of the objects that this master can hold.
    pub(crate) quota: u64,
    /// The number of revisions that it can retain.
    pub(crate) revisions: u64,
    /// The default memory limit of its controller process, whose caches are paid for by the quota.
    pub(crate) controller_bytes: u64,
    /// The limits of history by age and by size on the disk.
    pub(crate) retention: Retention,
}

impl MemoryBudget {
    /// Divides `memory` bytes. Objects get what everything else leaves.
    pub(crate) fn new(memory: u64, limits: &Limits, flags: &HistoryArgs) -> MemoryBudget {
        let history_index = memory / 8;
        let requests = limits.request_memory.saturating_add(limits.list_cache_bytes()) as u64;
        let objects = memory
            .saturating_sub(FIXED_BYTES + HISTORY_BACKLOG_BYTES + history_index)
            .saturating_sub(requests);
        MemoryBudget {
            quota: flags.store_quota.map_or((objects / COPIES).clamp(QUOTA_MIN, QUOTA_MAX), |mib| mib * MIB),
            revisions: history_index / REVISION_BYTES,
            controller_bytes: (memory / 2).max(256 * MIB),
            retention: flags.retention(),
        }
    }

    /// Sets the store's limits. Its own quota has no reserve, so it is placed where only writes that bypass the API server
    /// can reach it.
    pub(crate) fn apply(&self, builder: Builder) -> Builder {
        builder
            .auto_compaction(Some(self.retention.clone()))
            .history_backlog_bytes(HISTORY_BACKLOG_BYTES)
            .quota_bytes(self.retention.bytes_hard + FORMER_QUOTA.max(2 * self.quota))
    }
}
