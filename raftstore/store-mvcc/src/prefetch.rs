//! Asking memory for many things at once.
//!
//! A write follows half a dozen pointers to what is in no cache, and waits for each in turn: longer than all else that
//! it does. A short loop that takes one such step for many writes does not wait between them ("group prefetching": Chen
//! and others, *Improving Hash Join Performance through Prefetching*, 2004). It changes nothing but the time.

/// Reads all of them, for nothing but that they are in the processor's cache afterwards.
pub(crate) fn prefetch<T>(reads: impl Iterator<Item = T>) {
    reads.for_each(|read| drop(std::hint::black_box(read)));
}
