//! The global allocator and its settings.

#![allow(unsafe_code, reason = "the `mimalloc` crate has no safe way to set the default of an option")]

use std::ffi::c_long;

use mimalloc::sys::{mi_option_arena_purge_mult, mi_option_purge_delay, mi_option_set_default};

// The store's maps and the watch buffers make many small allocations, and mimalloc returns freed pages to the
// OS sooner than glibc does.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns freed pages to the OS at once. That slows writes by up to a third, so a master does it only while it starts.
///
/// A starting master reads and frees its whole history. With any delay, long-lived data would move into those pages and
/// keep all of them resident, although it fills only a small part of each.
pub(crate) fn purge_immediately() {
    set_purge_delay(0);
}

/// Returns freed pages to the OS after 100 ms instead of mimalloc's default of four seconds.
///
/// The governor lends memory again as soon as a request has freed it. Under a flood of large requests, a second's worth
/// of freed pages would add tens of MiB to a master's peak, and no limit accounts for them.
pub(crate) fn purge_after_short_delay() {
    set_purge_delay(100);
}

/// Has no effect if `MIMALLOC_PURGE_DELAY` is set in the environment.
fn set_purge_delay(milliseconds: c_long) {
    // mimalloc multiplies the delay by the second option, which is 4 by default.
    for (option, value) in [(mi_option_purge_delay, milliseconds), (mi_option_arena_purge_mult, 1)] {
        // SAFETY: mimalloc stores an option atomically and reads it again for each purge, which is correct with any value.
        unsafe { mi_option_set_default(option, value) }
    }
}
