//! How a process becomes the job: into its cgroup, out of root's rights, and into its program.

use super::WORK_DIR;
use super::fork::reset_sigpipe;
use super::program::Program;
use super::rootfs::with_context;
use super::seccomp::{SyscallFilter, forbid_other_architectures};
use crate::engine::adapters::process::limits;
use crate::engine::adapters::process::plan::ShimPlan;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;
use rustix::process::{Rlimit, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

/// What a job finds in its environment unless it sets it itself.
const DEFAULT_ENV: &[(&str, &str)] = &[
    ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin"),
    ("HOME", WORK_DIR),
    ("TMPDIR", "/tmp"),
    ("USER", "job"),
    ("LOGNAME", "job"),
    ("SHELL", "/bin/sh"),
    ("LANG", "C.UTF-8"),
];

/// What is handed to the process that becomes the job.
pub(crate) struct ExecContext<'s> {
    pub(crate) plan: &'s ShimPlan,
    pub(crate) program: Program,
    /// Its standard input, output and error.
    pub(crate) streams: [OwnedFd; 3],
    /// By which it goes into each of its cgroups.
    pub(crate) cgroup_files: Vec<File>,
    pub(crate) filter: &'s SyscallFilter,
}

/// Why there is no job.
#[derive(Debug)]
pub(crate) enum ExecFailure {
    /// Its program can't be started.
    Program(io::Error),
    /// It could not be contained.
    Sandbox(io::Error),
}

/// The job's program, or blixard itself as its machine.
pub(crate) fn program(plan: &ShimPlan) -> io::Result<Program> {
    let mut variables: BTreeMap<String, String> =
        DEFAULT_ENV.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    if let Some(machine) = &plan.machine {
        // Whatever of the host is in sight: the kernel knows which program this is (proc(5)).
        let argv = [&["/proc/self/exe".to_owned()], machine.arguments.as_slice()].concat();
        return Program::new(&argv, &variables);
    }
    variables.extend(plan.order.variables());
    Program::new(&plan.order.argv, &variables)
}

/// Becomes the job. Comes back only if that fails.
pub(crate) fn exec_job(context: &ExecContext<'_>) -> ExecFailure {
    match enter_sandbox(context) {
        Err(error) => ExecFailure::Sandbox(error),
        Ok(()) => ExecFailure::Program(context.program.execute()),
    }
}

fn enter_sandbox(context: &ExecContext<'_>) -> io::Result<()> {
    let ExecContext { plan, streams: [input, output, errors], cgroup_files, filter, .. } = context;
    rustix::process::setsid()?;
    for mut join_file in cgroup_files {
        // 0 is who writes it.
        join_file.write_all(b"0").map_err(with_context("the cgroup"))?;
    }
    // So that its own is the root of what it sees.
    unshare(CloneFlags::CLONE_NEWCGROUP).map_err(with_context("a cgroup namespace"))?;
    rustix::stdio::dup2_stdin(input)?;
    rustix::stdio::dup2_stdout(output)?;
    rustix::stdio::dup2_stderr(errors)?;
    let device = plan.machine.as_ref().and_then(|machine| machine.device.as_ref());
    switch_user(plan.uid, device.map(|(_, group)| *group)).map_err(with_context("the job's user"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::chdir(WORK_DIR).map_err(with_context(WORK_DIR))?;
    SigSet::empty().thread_set_mask()?;
    reset_sigpipe()?;
    // The last: it forbids some of what was needed so far.
    filter.install().map_err(with_context("the filter of system calls"))
}

/// What no job may have is given up long before there is one, by the process that all others are copies of: no program that they become gets more
/// rights than they have, or may take more of the kernel.
pub(crate) fn restrict_privileges() -> io::Result<()> {
    for (resource, soft, hard) in limits::RLIMITS {
        // Root in a container may not have the right to raise a limit.
        let hard = getrlimit(*resource).maximum.map_or(*hard, |current_max| current_max.min(*hard));
        let limit = Rlimit { current: Some(hard.min(*soft)), maximum: Some(hard) };
        setrlimit(*resource, limit).map_err(with_context("a limit"))?;
    }
    for bit in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit)) {
            Ok(()) => {}
            // Those above the last one that the kernel knows are no capabilities.
            Err(rustix::io::Errno::INVAL) => break,
            Err(error) => return Err(with_context("a capability")(error)),
        }
    }
    set_no_new_privs(true)?;
    forbid_other_architectures()
}

/// The uid and gid, no group beside but this one, and no capability.
fn switch_user(uid: u32, extra_group: Option<u32>) -> io::Result<()> {
    let (user, group) = (rustix::process::Uid::from_raw(uid), rustix::process::Gid::from_raw(uid));
    let extra_group: Vec<_> = extra_group.map(rustix::process::Gid::from_raw).into_iter().collect();
    set_thread_groups(&extra_group)?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    // With the last uid that is root's the kernel takes the capabilities away (capabilities(7)), but for those that a program would inherit.
    let none = CapabilitySet::empty();
    let sets = rustix::thread::CapabilitySets { effective: none, permitted: none, inheritable: none };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(())
}
