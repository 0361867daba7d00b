//! The seccomp filter for jobs. It denies system calls that expose often-exploited kernel code to unprivileged users,
//! and those that would create a namespace in which the job is privileged.
//!
//! It is a denylist, because a job can be any program. Calls that need a capability fail anyway.

use nix::libc;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch, apply_filter, sock_filter};
use std::collections::BTreeMap;
use std::io;

/// Denied with EPERM, whatever the arguments.
const FORBIDDEN: &[i64] = &[
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_open_tree,
    libc::SYS_move_mount,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_mount_setattr,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
];

/// The allowed socket families. Others are not confined by a network namespace (vsock(7) reaches the hypervisor) or are
/// rarely audited. netlink(7) buffers are charged to no cgroup, so a job limited to a few MiB could exhaust the host's
/// memory. The C library works without them.
const ALLOWED_FAMILIES: &[i32] = &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6];

/// The first system call number of the x32 ABI, which duplicates the native calls. Only x86 has it.
const X32_SYSCALL_BIT: u32 = 0x4000_0000;

/// Offsets in `seccomp_data` (seccomp(2)): the call's number, and the low half of its first argument, which has all the
/// bits that we test.
const NUMBER_OFFSET: u32 = 0;
const FIRST_ARGUMENT_OFFSET: u32 = if cfg!(target_endian = "little") { 16 } else { 20 };

/// Installs a filter that kills programs of other architectures, whose system call numbers differ. Native programs are
/// unaffected.
///
/// On a host with no other filters, this one also saves the kernel from reallocating code memory for each job's filter.
///
/// # Errors
/// The architecture is unknown, or the kernel lacks seccomp filters.
pub(super) fn forbid_other_architectures() -> io::Result<()> {
    let architecture = TargetArch::try_from(std::env::consts::ARCH).map_err(io::Error::other)?;
    let filter = SeccompFilter::new(BTreeMap::new(), SeccompAction::Allow, SeccompAction::Trap, architecture);
    let program = BpfProgram::try_from(filter.map_err(io::Error::other)?).map_err(io::Error::other)?;
    apply_filter(&program).map_err(io::Error::other)
}

/// The compiled filter, built once for all jobs.
///
/// The kernel evaluates each new filter for every system call, to cache those that are always allowed. The filter
/// therefore uses a binary search; a linear one added a quarter of a millisecond to each job's start.
#[derive(Debug)]
pub(crate) struct SyscallFilter(BpfProgram);

impl SyscallFilter {
    /// Fails if a branch is too long for a BPF jump.
    pub(crate) fn new() -> io::Result<SyscallFilter> {
        let mut program = vec![load(NUMBER_OFFSET)];
        program.extend(when(libc::BPF_JGE, X32_SYSCALL_BIT, &[refuse(libc::ENOSYS)])?);
        let calls: Vec<_> = syscall_rules()?.into_iter().collect();
        program.extend(binary_search(&calls)?);
        Ok(SyscallFilter(program))
    }

    /// Applies the filter to this process and its descendants. Fails if the kernel lacks seccomp filters.
    pub(super) fn install(&self) -> io::Result<()> {
        apply_filter(&self.0).map_err(io::Error::other)
    }
}

/// The BPF code for each system call that is not unconditionally allowed, by number.
fn syscall_rules() -> io::Result<BTreeMap<u32, BpfProgram>> {
    let mut clone = vec![load(FIRST_ARGUMENT_OFFSET)];
    clone.extend(when(libc::BPF_JSET, libc::CLONE_NEWUSER.unsigned_abs(), &[refuse(libc::EPERM)])?);
    clone.push(allow());
    let mut socket = vec![load(FIRST_ARGUMENT_OFFSET)];
    for family in ALLOWED_FAMILIES {
        socket.extend(when(libc::BPF_JEQ, family.unsigned_abs(), &[allow()])?);
    }
    socket.push(refuse(libc::EPERM));
    let refused = FORBIDDEN.iter().map(|call| (*call, vec![refuse(libc::EPERM)]));
    // On ENOSYS for clone3, callers fall back to clone, whose flags the filter can inspect.
    let others = [
        (libc::SYS_clone, clone),
        (libc::SYS_socketpair, socket.clone()),
        (libc::SYS_socket, socket),
        (libc::SYS_clone3, vec![refuse(libc::ENOSYS)]),
    ];
    let number = |(call, action)| Ok((u32::try_from(call).map_err(io::Error::other)?, action));
    refused.chain(others).map(number).collect()
}

fn binary_search(calls: &[(u32, BpfProgram)]) -> io::Result<BpfProgram> {
    let (below, rest) = calls.split_at(calls.len() / 2);
    let Some(((call, action), above)) = rest.split_first() else { return Ok(vec![allow()]) };
    let mut program = when(libc::BPF_JEQ, *call, action)?;
    program.extend(when(libc::BPF_JGE, *call, &binary_search(above)?)?);
    program.extend(binary_search(below)?);
    Ok(program)
}

/// Runs `then` if the comparison with the loaded value holds, and skips it otherwise.
fn when(comparison: u32, operand: u32, then: &[sock_filter]) -> io::Result<BpfProgram> {
    let skip = u8::try_from(then.len()).map_err(io::Error::other)?;
    let compare = sock_filter { jf: skip, ..instruction(libc::BPF_JMP | comparison | libc::BPF_K, operand) };
    Ok([&[compare], then].concat())
}

fn load(offset: u32) -> sock_filter {
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset)
}

fn allow() -> sock_filter {
    instruction(libc::BPF_RET | libc::BPF_K, SeccompAction::Allow.into())
}

fn refuse(errno: i32) -> sock_filter {
    instruction(libc::BPF_RET | libc::BPF_K, SeccompAction::Errno(errno.unsigned_abs()).into())
}

/// All opcodes are below 256 (linux/bpf_common.h).
fn instruction(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Interprets the program. Returns its action and the number of instructions executed.
    fn interpret(program: &[sock_filter], number: u32, argument: u32) -> (u32, usize) {
        let (mut at, mut loaded) = (0, 0);
        let mut steps = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            let jump = |holds: bool| usize::from(if holds { jt } else { jf });
            (at, steps) = (at + 1, steps + 1);
            match u32::from(code) {
                0x20 => loaded = if k == NUMBER_OFFSET { number } else { argument },
                0x15 => at += jump(loaded == k),
                0x35 => at += jump(loaded >= k),
                0x45 => at += jump(loaded & k != 0),
                0x06 => return (k, steps),
                other => panic!("{other:#x}"),
            }
        }
    }

    #[test]
    fn each_system_call_is_allowed_or_denied_as_listed() {
        let SyscallFilter(program) = SyscallFilter::new().unwrap();
        let [allowed, eperm, enosys] = [allow(), refuse(libc::EPERM), refuse(libc::ENOSYS)].map(|action| action.k);
        for number in 0..1_000_u32 {
            let call = i64::from(number);
            let expected = match call {
                libc::SYS_clone3 => enosys,
                libc::SYS_socket | libc::SYS_socketpair => eperm,
                _ if FORBIDDEN.contains(&call) => eperm,
                _ => allowed,
            };
            let (action, steps) = interpret(&program, number, 0);
            assert_eq!(action, expected, "{number}");
            assert!(steps < 20, "{number}: {steps} steps");
            assert_eq!(interpret(&program, number | X32_SYSCALL_BIT, 0).0, enosys, "{number}");
        }
        let action_for = |call: i64, argument: i32| interpret(&program, call as u32, argument.unsigned_abs()).0;
        assert_eq!(action_for(libc::SYS_clone, libc::CLONE_NEWUSER | libc::SIGCHLD), eperm);
        assert_eq!(action_for(libc::SYS_clone, libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD), allowed);
        for family in 0..64 {
            let expected = if ALLOWED_FAMILIES.contains(&family) { allowed } else { eperm };
            assert_eq!(
                [action_for(libc::SYS_socket, family), action_for(libc::SYS_socketpair, family)],
                [expected; 2],
                "{family}"
            );
        }
    }
}
