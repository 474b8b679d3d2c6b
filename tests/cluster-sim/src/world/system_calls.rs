//! The C library functions that a simulated process sees differently.
//!
//! Xebec's own code asks its environment for time and randomness, but libraries ask the kernel: tokio and h2 read the
//! clock, and every hash map draws its keys. The disk's faults are injected here too, so that they apply to all files.
//! Outside a simulated process, each function does what the original does.

#![allow(unsafe_code, reason = "these functions stand in for those of the C library")]

use std::ffi::{CStr, CString, c_char, c_int, c_long, c_uint, c_void};
use std::os::fd::BorrowedFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::errno::Errno;

use super::interposition::{self, Redirection, address_of};
use super::process::Process;
use super::{events, threads};

/// The longest sleep of a runtime, which is also that of one without timers.
const SLEEP_MAX: Duration = Duration::from_hours(1);
const BLOCK_BYTES: u64 = 4096;

static ORIGINALS: OnceLock<Originals> = OnceLock::new();
static IS_REAL_DISK_FULL: AtomicBool = AtomicBool::new(false);

/// Defines [`Originals`] and [`redirect`] for the functions of this module that have the given names and signatures.
macro_rules! redirected {
    ($(fn $name:ident($($argument:ty),*) -> $result:ty;)*) => {
        /// The C library's own functions.
        struct Originals {
            $($name: unsafe extern "C" fn($($argument),*) -> $result,)*
        }

        /// Puts this module's functions in the place of the C library's. Call it once, before starting a thread.
        pub(super) fn redirect() -> Result<()> {
            let mut redirections = Vec::new();
            let originals = Originals {
                $($name: {
                    type Function = unsafe extern "C" fn($($argument),*) -> $result;
                    let (name, replacement): (&str, Function) = (stringify!($name), $name);
                    let from = address_of(&CString::new(name)?)?;
                    redirections.push(Redirection { name, from, to: replacement as usize });
                    // SAFETY: The signature is the one in the function's manual page.
                    unsafe { std::mem::transmute::<usize, Function>(from) }
                },)*
            };
            ORIGINALS.get_or_init(|| originals);
            // SAFETY: The replacements have the same signatures.
            unsafe { interposition::apply(&redirections) }
        }
    };
}

redirected! {
    fn clock_gettime(libc::clockid_t, *mut libc::timespec) -> c_int;
    fn getrandom(*mut c_void, usize, c_uint) -> isize;
    fn dlsym(*mut c_void, *const c_char) -> *mut c_void;
    fn getpid() -> libc::pid_t;
    fn eventfd(c_uint, c_int) -> c_int;
    fn epoll_wait(c_int, *mut libc::epoll_event, c_int, c_int) -> c_int;
    // On Linux, amd64 and arm64 pass variadic integers like any others.
    fn syscall(c_long, c_long, c_long, c_long, c_long, c_long, c_long) -> c_long;
    fn socket(c_int, c_int, c_int) -> c_int;
    fn write(c_int, *const c_void, usize) -> isize;
    fn pwrite64(c_int, *const c_void, usize, i64) -> isize;
    fn fsync(c_int) -> c_int;
    fn fdatasync(c_int) -> c_int;
    fn statvfs(*const c_char, *mut libc::statvfs) -> c_int;
}

fn original() -> &'static Originals {
    ORIGINALS.get().expect("invariant: the originals are saved before they are replaced")
}

fn fail<T: From<i8>>(error: Errno) -> T {
    error.set();
    T::from(-1)
}

/// Returns whether a write has failed for a real lack of space. The run has then had a fault that its seed did not choose.
pub(super) fn is_real_disk_full() -> bool {
    IS_REAL_DISK_FULL.load(Ordering::Relaxed)
}

fn note_real_write(result: isize) -> isize {
    if result < 0 && matches!(Errno::last(), Errno::ENOSPC | Errno::EDQUOT) {
        IS_REAL_DISK_FULL.store(true, Ordering::Relaxed);
    }
    result
}

// SAFETY, for all functions below: the caller upholds the contract of the original function, so the arguments can be
// passed on, pointers are valid for the given lengths, and descriptors are open.

/// The allocator calls this too, so it neither allocates nor locks.
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if threads::READS_END_OF_TIME.get() {
        unsafe { time.write(libc::timespec { tv_sec: u32::MAX.into(), tv_nsec: 0 }) };
        return 0;
    }
    let Some(process) = Process::try_current() else {
        return unsafe { (original().clock_gettime)(clock, time) };
    };
    let reading = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => process.host().wall_clock(),
        _ => process.host().boot_clock(),
    };
    let (tv_sec, tv_nsec) = (reading.as_secs().cast_signed(), reading.subsec_nanos().into());
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if Process::try_current().is_none() || length == 0 {
        return unsafe { (original().getrandom)(buffer, length, flags) };
    }
    unsafe { fill(buffer, length, events::random()) }
}

unsafe fn fill(buffer: *mut c_void, length: usize, seed: u64) -> isize {
    let mut bytes = vec![0; length];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    unsafe { buffer.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), length) };
    length.cast_signed()
}

/// The `getrandom` crate looks its function up by name.
unsafe extern "C" fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void {
    if unsafe { CStr::from_ptr(name) } == c"getrandom" {
        return getrandom as *mut c_void;
    }
    unsafe { (original().dlsym)(library, name) }
}

unsafe extern "C" fn getpid() -> libc::pid_t {
    match Process::try_current() {
        Some(process) => process.pid(),
        None => unsafe { (original().getpid)() },
    }
}

unsafe extern "C" fn eventfd(initial: c_uint, flags: c_int) -> c_int {
    let fd = unsafe { (original().eventfd)(initial, flags) };
    if let Some(process) = Process::try_current() {
        process.adopt_event_fd(fd);
    }
    fd
}

unsafe extern "C" fn epoll_wait(
    fd: c_int,
    ready: *mut libc::epoll_event,
    max: c_int,
    timeout: c_int,
) -> c_int {
    let Some(process) = Process::try_current() else {
        return unsafe { (original().epoll_wait)(fd, ready, max, timeout) };
    };
    process.wait_for_io(u64::try_from(timeout).map_or(SLEEP_MAX, Duration::from_millis).min(SLEEP_MAX));
    0
}

unsafe extern "C" fn syscall(
    number: c_long,
    first: c_long,
    second: c_long,
    third: c_long,
    fourth: c_long,
    fifth: c_long,
    sixth: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && second > 0 && Process::try_current().is_some() {
        // The cryptographic library takes this way, and how often depends on the CPU, so it must not advance the world's
        // generator. It also has other sources, which is why TLS keys and signatures differ from run to run.
        return unsafe { fill(first as *mut c_void, second as usize, events::trace_hash()) } as c_long;
    }
    let is_wait =
        matches!(second as c_int & libc::FUTEX_CMD_MASK, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET);
    if number == libc::SYS_futex && is_wait {
        // The word stays valid for as long as this thread waits on it.
        let word = unsafe { AtomicU32::from_ptr(first as *mut u32) };
        if threads::wait_until(move || word.load(Ordering::Acquire) != third as u32) {
            return 0;
        }
    }
    unsafe { (original().syscall)(number, first, second, third, fourth, fifth, sixth) }
}

/// Code that bypasses the simulated network fails, and does not reach the real one.
unsafe extern "C" fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
    match Process::try_current() {
        Some(_) => fail(Errno::EAFNOSUPPORT),
        None => unsafe { (original().socket)(domain, kind, protocol) },
    }
}

unsafe extern "C" fn write(fd: c_int, data: *const c_void, length: usize) -> isize {
    if fd > libc::STDERR_FILENO {
        if let Some(process) = Process::with_event_fd(fd) {
            process.wake();
            return length.cast_signed();
        }
        if let Some(process) = Process::try_current()
            && let Err(error) = process.host().disk().admit_append(unsafe { BorrowedFd::borrow_raw(fd) })
        {
            return fail(error);
        }
    }
    note_real_write(unsafe { (original().write)(fd, data, length) })
}

unsafe extern "C" fn pwrite64(fd: c_int, data: *const c_void, length: usize, offset: i64) -> isize {
    if let Some(process) = Process::try_current() {
        let file = unsafe { BorrowedFd::borrow_raw(fd) };
        if let Err(error) = process.host().disk().admit_write(file, offset.cast_unsigned(), length) {
            return fail(error);
        }
    }
    note_real_write(unsafe { (original().pwrite64)(fd, data, length, offset) })
}

unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    match Process::try_current() {
        Some(_) => unsafe { fdatasync(fd) },
        None => unsafe { (original().fsync)(fd) },
    }
}

unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    let Some(process) = Process::try_current() else { return unsafe { (original().fdatasync)(fd) } };
    process.host().disk().sync(unsafe { BorrowedFd::borrow_raw(fd) }).map_or_else(fail, |()| 0)
}

unsafe extern "C" fn statvfs(path: *const c_char, found: *mut libc::statvfs) -> c_int {
    let result = unsafe { (original().statvfs)(path, found) };
    if let (0, Some(process)) = (result, Process::try_current()) {
        let found = unsafe { &mut *found };
        let total = super::disk::CAPACITY_BYTES / BLOCK_BYTES;
        let free = process.host().disk().free_bytes() / BLOCK_BYTES;
        (found.f_bsize, found.f_frsize) = (BLOCK_BYTES, BLOCK_BYTES);
        (found.f_blocks, found.f_bfree, found.f_bavail) = (total, free, free);
        (found.f_files, found.f_ffree, found.f_favail) = (total, total, total);
    }
    result
}
