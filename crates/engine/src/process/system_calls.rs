//! Refuses the system calls that Docker's default profile refuses to a container without capabilities.

use std::collections::BTreeMap;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_int, c_long};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    sock_filter,
};

#[rustfmt::skip]
const REFUSED: &[c_long] = {
    use libc::*;
    &[
        // Namespaces and mounts.
        SYS_unshare, SYS_setns, SYS_mount, SYS_umount2, SYS_pivot_root, SYS_chroot, SYS_open_tree, SYS_move_mount,
        SYS_fsopen, SYS_fsconfig, SYS_fsmount, SYS_fspick, SYS_mount_setattr, SYS_open_by_handle_at,
        // Keyrings belong to the user, whom all containers share.
        SYS_add_key, SYS_keyctl, SYS_request_key,
        // Large parts of the kernel that need no privilege.
        SYS_bpf, SYS_perf_event_open, SYS_userfaultfd, SYS_fanotify_init,
        SYS_io_uring_setup, SYS_io_uring_enter, SYS_io_uring_register,
        // Other processes, and the placement of memory.
        SYS_kcmp, SYS_pidfd_getfd, SYS_process_madvise,
        SYS_mbind, SYS_get_mempolicy, SYS_set_mempolicy, SYS_migrate_pages, SYS_move_pages,
        // The host itself.
        SYS_syslog, SYS_acct, SYS_quotactl, SYS_swapon, SYS_swapoff, SYS_reboot, SYS_kexec_load, SYS_vhangup,
        SYS_init_module, SYS_finit_module, SYS_delete_module,
        SYS_settimeofday, SYS_clock_settime, SYS_sethostname, SYS_setdomainname,
    ]
};
/// `removexattrat` of Linux 6.13. Calls after it, and those of the x32 ABI, seem not to exist.
const NEWEST_KNOWN: u32 = 466;
/// Linux, with and without `PER_LINUX32` and `UNAME26`, and the question for the current one.
const PERSONALITIES: [c_int; 5] = [0, 0x8, 0x2_0000, 0x2_0008, -1];

/// Applies to this thread and to all that it starts.
pub(super) fn filter() -> seccompiler::Result<()> {
    let first_argument =
        |test, value: c_int| SeccompCondition::new(0, SeccompCmpArgLen::Dword, test, value.cast_unsigned().into());
    let only_if = |test, value| SeccompRule::new(vec![first_argument(test, value)?]);
    let mut rules = BTreeMap::from_iter(REFUSED.iter().map(|call| (*call, Vec::new())));
    // All other namespaces need a capability.
    rules.insert(
        libc::SYS_clone,
        vec![only_if(SeccompCmpOp::MaskedEq(libc::CLONE_NEWUSER as u64), libc::CLONE_NEWUSER)?],
    );
    rules.insert(
        libc::SYS_socket,
        vec![only_if(SeccompCmpOp::Eq, libc::AF_VSOCK)?, only_if(SeccompCmpOp::Eq, libc::AF_ALG)?],
    );
    let is_unusual = PERSONALITIES.into_iter().map(|usual| first_argument(SeccompCmpOp::Ne, usual));
    rules.insert(libc::SYS_personality, vec![SeccompRule::new(is_unusual.collect::<Result<_, _>>()?)?]);
    let refusal = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    let refusals = SeccompFilter::new(rules, SeccompAction::Allow, refusal, std::env::consts::ARCH.try_into()?)?;
    seccompiler::apply_filter(&[hide_unknown_calls(), refusals.try_into()?].concat())
}

/// Goes before the other instructions. No filter can read the flags of `clone3`, and without it programs use `clone`.
fn hide_unknown_calls() -> BpfProgram {
    let instruction = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    vec![
        instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0, 0),
        instruction(BPF_JMP | BPF_JGT, NEWEST_KNOWN, 1, 0),
        instruction(BPF_JMP | BPF_JEQ, libc::SYS_clone3 as u32, 0, 1),
        instruction(BPF_RET, SeccompAction::Errno(libc::ENOSYS.cast_unsigned()).into(), 0, 0),
    ]
}
