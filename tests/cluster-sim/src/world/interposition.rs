//! Redirects this process's calls of C library functions, as `LD_PRELOAD` would, but without a second binary.
//!
//! The executable calls such a function through a slot of its global offset table. Rust links with full RELRO, so the
//! dynamic linker has filled all slots at startup, and they lie in the segment `PT_GNU_RELRO`; see elf(5). Only this
//! process's memory changes, so a master or a worker never runs any of this.

#![allow(unsafe_code, reason = "there is no safe interface to the global offset table")]

use std::ffi::{CStr, c_int, c_void};
use std::io;
use std::ops::Range;

use anyhow::{Context, Result, ensure};

/// Returns the address of the C library's function `name`.
pub(super) fn address_of(name: &CStr) -> Result<usize> {
    // SAFETY: `name` ends with a zero byte.
    let address = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    ensure!(!address.is_null(), "{name:?} is not linked dynamically; the simulator needs a build for glibc");
    Ok(address as usize)
}

/// A function and its replacement.
pub(super) struct Redirection {
    pub(super) name: &'static str,
    pub(super) from: usize,
    pub(super) to: usize,
}

/// Makes the executable call the replacements from now on.
///
/// # Safety
/// Each replacement must have the signature of its function, and no other thread may be running.
pub(super) unsafe fn apply(redirections: &[Redirection]) -> Result<()> {
    const REMEDY: &str =
        "the simulator needs a binary that is linked with full RELRO, which is Rust's default";
    let segment = relro_segment().context(REMEDY)?;
    let mut missing: Vec<&str> = redirections.iter().map(|redirection| redirection.name).collect();
    let lowest = redirections.iter().map(|redirection| redirection.from).min().unwrap_or_default();
    protect(&segment, libc::PROT_READ | libc::PROT_WRITE)?;
    for address in segment.clone().step_by(size_of::<usize>()) {
        let slot = address as *mut usize;
        // SAFETY: The segment is mapped and aligned.
        let target = unsafe { *slot };
        // The segment has a million words, and most point into the executable, which lies below the libraries.
        if target >= lowest
            && let Some(redirection) = redirections.iter().find(|redirection| redirection.from == target)
        {
            // SAFETY: The slot is writable, and the caller vouches for the replacement.
            unsafe { slot.write_volatile(redirection.to) };
            missing.retain(|name| *name != redirection.name);
        }
    }
    protect(&segment, libc::PROT_READ)?;
    ensure!(missing.is_empty(), "failed to redirect {}; {REMEDY}", missing.join(", "));
    Ok(())
}

/// Returns the addresses of the executable's RELRO segment.
fn relro_segment() -> Option<Range<usize>> {
    unsafe extern "C" fn visit(object: *mut libc::dl_phdr_info, _: usize, found: *mut c_void) -> c_int {
        // SAFETY: The dynamic linker passes a valid description, and `found` is the argument below.
        let (object, found) = unsafe { (&*object, &mut *found.cast::<Option<Range<usize>>>()) };
        // SAFETY: The description gives the address and the number of the headers.
        let headers = unsafe { std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };
        if let Some(header) = headers.iter().find(|header| header.p_type == libc::PT_GNU_RELRO) {
            let start = (object.dlpi_addr + header.p_vaddr) as usize;
            *found = Some(start.next_multiple_of(size_of::<usize>())..start + header.p_memsz as usize);
        }
        // The executable is the first object, so stop here.
        1
    }
    let mut found: Option<Range<usize>> = None;
    // SAFETY: `visit` has the required signature, and `found` outlives the call.
    unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut found).cast()) };
    found
}

/// Changes the protection of those pages of `segment` that the dynamic linker has made read-only.
fn protect(segment: &Range<usize>, protection: c_int) -> Result<()> {
    // SAFETY: The call has no preconditions.
    let page = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) })?;
    let (start, end) = (segment.start / page * page, segment.end / page * page);
    // SAFETY: The pages stay readable, and nothing but `apply` writes to them.
    if unsafe { libc::mprotect(start as *mut c_void, end - start, protection) } != 0 {
        return Err(io::Error::last_os_error()).context("failed to change the global offset table");
    }
    Ok(())
}
