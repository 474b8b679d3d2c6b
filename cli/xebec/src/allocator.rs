//! The global allocator and its settings.

#![allow(unsafe_code, reason = "the `mimalloc` crate does not expose the options of its C library")]

use std::ffi::{c_int, c_long};

// The store's maps and the watch buffers make many small allocations, and mimalloc returns freed pages to the
// OS sooner than glibc does.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The value of `mi_option_purge_delay` in `mimalloc.h`.
const PURGE_DELAY_OPTION: c_int = 15;

unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Returns freed pages to the OS at once. That slows writes by up to a third, so a master does it only while it starts.
///
/// A starting master reads and frees its whole history. With any delay, long-lived data would move into those pages and
/// keep all of them resident, although it fills only a small part of each.
pub(crate) fn purge_immediately() {
    set_purge_delay(0);
}

/// Returns freed pages to the OS after 100 ms instead of mimalloc's default of a second.
///
/// The governor lends memory again as soon as a request has freed it. Under a flood of large requests, a second's worth
/// of freed pages would add tens of MiB to a master's peak, and no limit accounts for them.
pub(crate) fn purge_after_short_delay() {
    set_purge_delay(100);
}

/// Has no effect if `MIMALLOC_PURGE_DELAY` is set in the environment.
fn set_purge_delay(milliseconds: c_long) {
    // SAFETY: The signature is the one in `mimalloc.h`. Other threads read the option without a lock, but it is one
    // aligned word, and mimalloc reads it again for each purge, which is correct with either value.
    unsafe { mi_option_set_default(PURGE_DELAY_OPTION, milliseconds) }
}
