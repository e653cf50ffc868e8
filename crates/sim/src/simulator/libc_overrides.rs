//! Replaces the host's randomness and time with simulated ones.
//!
//! `HashMap`s, gossip's choice of peers and UUIDs use `getrandom`. Wall clocks and `std::time::Instant` use
//! `clock_gettime`. This module overrides both libc functions at link time. On a simulation thread they use the seed
//! and the simulated time. On other threads they call the kernel. The program `embermesh` does not have this module.
//!
//! A static build needs the flags of deploy/packages/compile.sh, or the crate `getrandom` bypasses the override.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;

use crate::rng::Rng;

/// What monotonic clocks show when a simulation begins, and wall clocks: 2026-01-01.
const MONOTONIC_S: i64 = 1_000_000;
pub(super) const WALL_S: i64 = 1_767_225_600;
/// The metrics' clock calibrates itself for up to 200 ms in each process, and so for each seed. After this many clock
/// reads, time jumps ahead to end the calibration.
const CALIBRATION_READS: u32 = 2_000;

thread_local! {
    static SIMULATES: Cell<bool> = const { Cell::new(false) };
    static RANDOM: RefCell<Option<Rng>> = const { RefCell::new(None) };
    static ELAPSED_NS: Cell<i64> = const { Cell::new(0) };
    static READS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Runs a simulation on a fresh thread, whose randomness and time are the seed's.
pub fn on_a_thread_of_the_seed<T: Send + 'static>(seed: u64, simulation: impl FnOnce() -> T + Send + 'static) -> T {
    // Calibrate the metrics' clock on this thread, because calibration needs running clocks.
    READS_LEFT.set(Some(CALIBRATION_READS));
    drop(PrometheusBuilder::new().build_recorder());
    READS_LEFT.set(None);
    let thread = std::thread::Builder::new().name(format!("seed-{seed}")).spawn(move || {
        RANDOM.set(Some(Rng::new(seed, "")));
        SIMULATES.set(true);
        let result = simulation();
        SIMULATES.set(false);
        result
    });
    match thread.map(std::thread::JoinHandle::join) {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => std::panic::resume_unwind(panic),
        Err(error) => panic!("no thread for the simulation: {error}"),
    }
}

/// Moves this thread's clocks on.
pub(super) fn set_elapsed(elapsed: Duration) {
    ELAPSED_NS.set(i64::try_from(elapsed.as_nanos()).unwrap_or(i64::MAX));
}

fn next_byte() -> u8 {
    RANDOM.with_borrow_mut(|rng| rng.as_mut().map_or(0, |rng| (rng.next() >> 56) as u8))
}

/// Overrides the libc function.
///
/// # Safety
/// As getrandom(2): `buffer` is valid for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut libc::c_void, length: libc::size_t, flags: libc::c_uint) -> isize {
    if !SIMULATES.get() {
        // SAFETY: the caller's own promise, passed on.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        // SAFETY: `at` is below `length`, for which the caller vouches.
        unsafe { buffer.cast::<u8>().add(at).write(next_byte()) };
    }
    length as isize
}

/// Overrides the libc function.
///
/// # Safety
/// As clock_gettime(2): `time` points to a timespec.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let began_s = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_S,
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_BOOTTIME => {
            MONOTONIC_S
        }
        _ => i64::MIN,
    };
    if !SIMULATES.get() || began_s == i64::MIN {
        // SAFETY: the caller's own promise, passed on.
        let outcome = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
        match READS_LEFT.get() {
            None => {}
            // SAFETY: the caller vouches for `time`.
            Some(0) => unsafe { (*time).tv_sec += 1 },
            Some(left) => READS_LEFT.set(Some(left - 1)),
        }
        return outcome;
    }
    let elapsed_ns = ELAPSED_NS.get();
    let shown = libc::timespec { tv_sec: began_s + elapsed_ns / 1_000_000_000, tv_nsec: elapsed_ns % 1_000_000_000 };
    // SAFETY: the caller vouches for `time`.
    unsafe { time.write(shown) };
    0
}
