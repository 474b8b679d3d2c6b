//! The global allocator and its settings.

#![allow(unsafe_code, reason = "the `mimalloc` crate does not expose the options of its C library")]

use std::ffi::{c_int, c_long};

// The store's maps and the watch buffers make many small allocations, and mimalloc returns freed pages to the
// OS sooner than glibc does.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The value of `mi_option_purge_delay` in `mimalloc.h`.
const PURGE_DELAY_OPTION: c_int = 15;
const PURGE_DELAY_MILLISECONDS: c_long = 100;

unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Returns freed pages to the OS after 100 ms instead of a second. Call it before starting any thread.
///
/// The governor lends memory again as soon as a request has freed it. Under a flood of large requests, a second's worth
/// of freed pages would add tens of MiB to a master's peak, and no limit accounts for them.
pub(crate) fn return_memory_promptly() {
    // SAFETY: The signature is the one in `mimalloc.h`, and no other thread reads the option yet.
    unsafe { mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MILLISECONDS) }
}
