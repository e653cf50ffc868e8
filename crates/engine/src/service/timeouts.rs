//! Makes a pause count for the timeouts of a frozen program.
//!
//! Most waits end at a fixed time, which passes during a pause. But for `select`, `pselect` and `ppoll`, Linux writes the time that
//! is left into the caller's memory at the freeze, and begins the call anew with that at the thaw (select(2)). A timer of Perl, Ruby
//! or an older Python would so lose each pause. The agent therefore takes the pause off that time, before the thaw.

use std::fs;
use std::io::{IoSlice, IoSliceMut};
use std::time::Duration;

use nix::sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev};
use nix::unistd::Pid;

use crate::waking::threads_of;

/// Each of these calls, the place of the timeout among its arguments, and the nanoseconds in a unit of that one's fraction.
const CALLS: &[(libc::c_long, usize, u32)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_select, 4, 1_000),
    (libc::SYS_pselect6, 4, 1),
    (libc::SYS_ppoll, 2, 1),
];

/// The processes have to be frozen. Passes over those that the agent may not trace. Blocks.
pub(crate) fn shorten(pids: &[i32], pause: Duration) {
    for pid in pids {
        let calls = threads_of(pid).filter_map(|folder| fs::read_to_string(folder.join("syscall")).ok());
        for (address, unit_ns) in calls.filter_map(|call| timeout_of(&call)) {
            shorten_at(Pid::from_raw(*pid), address, unit_ns, pause);
        }
    }
}

/// Reads the number of a call and its arguments, as in `/proc/PID/syscall`.
fn timeout_of(call: &str) -> Option<(usize, u32)> {
    let mut words = call.split_ascii_whitespace();
    let number: libc::c_long = words.next()?.parse().ok()?;
    let (_, place, unit_ns) = CALLS.iter().find(|(call, ..)| *call == number)?;
    let address = usize::from_str_radix(words.nth(*place)?.strip_prefix("0x")?, 16).ok()?;
    // That rules out a call without a timeout, and a program of 32 bits, whose calls have other numbers.
    u32::try_from(address).is_err().then_some((address, *unit_ns))
}

fn shorten_at(pid: Pid, address: usize, unit_ns: u32, pause: Duration) -> Option<()> {
    let mut fields = [[0; 8]; 2];
    let remote = [RemoteIoVec { base: address, len: size_of_val(&fields) }];
    let read = process_vm_readv(pid, &mut [IoSliceMut::new(fields.as_flattened_mut())], &remote).ok()?;
    let [seconds, fraction] = fields.map(u64::from_ne_bytes);
    let nanoseconds = u32::try_from(fraction).ok()?.checked_mul(unit_ns)?;
    let is_valid = read == remote[0].len && nanoseconds < 1_000_000_000;
    let left = is_valid.then(|| Duration::new(seconds, nanoseconds))?.saturating_sub(pause);
    let fields = [left.as_secs(), (left.subsec_nanos() / unit_ns).into()].map(u64::to_ne_bytes);
    process_vm_writev(pid, &[IoSlice::new(fields.as_flattened())], &remote).ok().map(drop)
}
