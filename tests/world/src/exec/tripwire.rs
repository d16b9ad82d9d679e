//! Detects use of real time or real randomness while a world runs.
//!
//! If simulated code asks the operating system for the time or for random bytes, the process aborts
//! and reports the caller. A binary opts in with [`tripwire!`](crate::tripwire), which overrides
//! the C library's functions. Everything linked to that library, including Rust's standard library,
//! then calls the overrides.
//!
//! Hash map keys are the exception. The standard library requests them once per thread, so
//! simulated code gets fixed keys, and [`hash_keys`] counts the requests. Code that depends on a
//! map's iteration order still makes two runs on one thread differ, because each new map increments
//! the keys.

use std::cell::Cell;
use std::ffi::c_void;
use std::sync::atomic::{AtomicU64, Ordering};

#[doc(hidden)]
pub use libc;

thread_local! {
    static ARMED: Cell<bool> = const { Cell::new(false) };
}

static HASH_KEYS: AtomicU64 = AtomicU64::new(0);

/// Guard that restores the previous armed state when dropped.
pub(crate) struct ArmedGuard(bool);

impl Drop for ArmedGuard {
    fn drop(&mut self) {
        ARMED.set(self.0);
    }
}

/// Arms the tripwire for this thread.
pub(crate) fn arm() -> ArmedGuard {
    ArmedGuard(ARMED.replace(true))
}

/// Runs simulation driver code, which may read real clocks.
pub(crate) fn disarmed<T>(f: impl FnOnce() -> T) -> T {
    let _switched = ArmedGuard(ARMED.replace(false));
    f()
}

/// Returns whether simulated code is running on this thread.
pub fn is_armed() -> bool {
    // A thread that is exiting runs no simulated code.
    ARMED.try_with(Cell::get).unwrap_or(false)
}

/// Returns how often simulated code in this process requested hash map keys. The standard library
/// does so once per thread.
pub fn hash_keys() -> u64 {
    HASH_KEYS.load(Ordering::Relaxed)
}

/// Aborts if simulated code runs on this thread.
fn check(function: &str) {
    if !is_armed() {
        return;
    }
    ARMED.set(false);
    let origin = super::core::Core::try_current()
        .map(|core| format!(" of {} at {} ns", core.describe(core.scope.get()), core.now.get()));
    let origin = origin.unwrap_or_default();
    let backtrace = std::backtrace::Backtrace::force_capture();
    eprintln!(
        "tripwire: simulated code{origin} calls {function}: the run is no longer deterministic"
    );
    eprintln!("{backtrace}");
    std::process::abort();
}

/// The kernel's clock_gettime(2), for code that is not simulated.
///
/// # Safety
/// As clock_gettime(2): `time` has to be valid for writing.
pub unsafe fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    check("clock_gettime");
    // SAFETY: the caller's pointer goes to the kernel as it is, which checks it.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int }
}

/// The kernel's gettimeofday(2), for code that is not simulated.
///
/// # Safety
/// As gettimeofday(2): each pointer has to be null or valid for writing.
pub unsafe fn gettimeofday(time: *mut libc::timeval, zone: *mut c_void) -> libc::c_int {
    check("gettimeofday");
    // SAFETY: the caller's pointers are passed unchanged to the kernel, which checks them.
    unsafe { libc::syscall(libc::SYS_gettimeofday, time, zone) as libc::c_int }
}

/// time(2), for code that is not simulated.
///
/// # Safety
/// As time(2): `time` has to be null or valid for writing.
pub unsafe fn time(time: *mut libc::time_t) -> libc::time_t {
    check("time");
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a local variable, and `time` is written only if it is not null.
    unsafe {
        libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_REALTIME, &mut now);
        if !time.is_null() {
            *time = now.tv_sec;
        }
    }
    now.tv_sec
}

/// The kernel's nanosleep(2), for code that is not simulated.
///
/// # Safety
/// As nanosleep(2): `span` has to be valid, `left` null or valid for writing.
pub unsafe fn nanosleep(span: *const libc::timespec, left: *mut libc::timespec) -> libc::c_int {
    check("nanosleep");
    // SAFETY: the caller's pointers are passed unchanged to the kernel, which checks them.
    unsafe { libc::syscall(libc::SYS_nanosleep, span, left) as libc::c_int }
}

/// The kernel's clock_nanosleep(2), for code that is not simulated. Returns the error's number, as
/// the C library's does.
///
/// # Safety
/// As clock_nanosleep(2): `span` has to be valid, `left` null or valid for writing.
pub unsafe fn clock_nanosleep(
    clock: libc::clockid_t,
    flags: libc::c_int,
    span: *const libc::timespec,
    left: *mut libc::timespec,
) -> libc::c_int {
    check("clock_nanosleep");
    // SAFETY: the caller's pointers are passed unchanged to the kernel, and errno is thread-local.
    unsafe {
        let rc = libc::syscall(libc::SYS_clock_nanosleep, clock, flags, span, left);
        if rc == 0 { 0 } else { *libc::__errno_location() }
    }
}

/// The kernel's getrandom(2), for code that is not simulated. Simulated code gets fixed hash map
/// keys: only the standard library passes GRND_INSECURE, and only for those keys.
///
/// # Safety
/// As getrandom(2): `buffer` has to be valid for writing `length` bytes.
pub unsafe fn getrandom(
    buffer: *mut c_void,
    length: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    if is_armed() && flags & libc::GRND_INSECURE != 0 {
        HASH_KEYS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller guarantees that `buffer` is writable for `length` bytes.
        unsafe { std::ptr::write_bytes(buffer.cast::<u8>(), 0x5a, length) };
        return length as libc::ssize_t;
    }
    check("getrandom");
    // SAFETY: the caller guarantees that `buffer` is writable for `length` bytes.
    unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as libc::ssize_t }
}

/// Installs the tripwire in a binary. Use it once, at the top of the main file, and never in a
/// library.
///
/// While a world runs on a thread, reading a real clock, sleeping in real time or drawing real
/// randomness on that thread aborts the process with a message and a backtrace.
#[macro_export]
macro_rules! tripwire {
    () => {
        /// Overrides of C library functions that check the tripwire first.
        mod tripwire_functions {
            use $crate::exec::tripwire::{self, libc};

            #[unsafe(no_mangle)]
            unsafe extern "C" fn clock_gettime(
                clock: libc::clockid_t,
                time: *mut libc::timespec,
            ) -> libc::c_int {
                // SAFETY: the same contract.
                unsafe { tripwire::clock_gettime(clock, time) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn gettimeofday(
                time: *mut libc::timeval,
                zone: *mut libc::c_void,
            ) -> libc::c_int {
                // SAFETY: the same contract.
                unsafe { tripwire::gettimeofday(time, zone) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn time(time: *mut libc::time_t) -> libc::time_t {
                // SAFETY: the same contract.
                unsafe { tripwire::time(time) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn nanosleep(
                span: *const libc::timespec,
                left: *mut libc::timespec,
            ) -> libc::c_int {
                // SAFETY: the same contract.
                unsafe { tripwire::nanosleep(span, left) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn clock_nanosleep(
                clock: libc::clockid_t,
                flags: libc::c_int,
                span: *const libc::timespec,
                left: *mut libc::timespec,
            ) -> libc::c_int {
                // SAFETY: the same contract.
                unsafe { tripwire::clock_nanosleep(clock, flags, span, left) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn getrandom(
                buffer: *mut libc::c_void,
                length: libc::size_t,
                flags: libc::c_uint,
            ) -> libc::ssize_t {
                // SAFETY: the same contract.
                unsafe { tripwire::getrandom(buffer, length, flags) }
            }
        }
    };
}
