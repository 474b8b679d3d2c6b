//! Group prefetching, to overlap cache misses.
//!
//! A write follows about six pointers into uncached memory, and those sequential stalls dominate its cost. A
//! tight loop that takes one step for many writes lets the CPU overlap the misses (Chen et al., *Improving
//! Hash Join Performance through Prefetching*, 2004). This only affects speed.

/// Performs the reads only to pull their data into the CPU cache.
pub(crate) fn prefetch<T>(reads: impl Iterator<Item = T>) {
    reads.for_each(|read| drop(std::hint::black_box(read)));
}
