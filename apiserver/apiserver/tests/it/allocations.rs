//! An allocator that counts the bytes that each thread allocates: a measure of work that does not depend on time.

#![allow(unsafe_code, reason = "an allocator has no safe interface; this one only forwards to the system's")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
}

struct Counting;

// SAFETY: every call is forwarded unchanged, and the counter neither allocates nor has a destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get().wrapping_add(layout.size()));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the output of `work` and the bytes that this thread allocated meanwhile.
pub(crate) async fn measured<T>(work: impl Future<Output = T>) -> (T, usize) {
    settle().await;
    let before = ALLOCATED.get();
    let output = work.await;
    settle().await;
    (output, ALLOCATED.get().wrapping_sub(before))
}

/// Lets the server's watchers process the writes so far, so that their work counts toward the request that caused
/// it. A sleep would advance the paused clock and start periodic tasks too.
async fn settle() {
    for _ in 0..32 {
        tokio::task::yield_now().await;
    }
}
