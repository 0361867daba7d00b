//! The final steps of a job's process: join the cgroup, drop root privileges, and exec the program.

use super::WORK_DIR;
use super::fork::reset_signals;
use super::program::Program;
use super::rootfs::with_context;
use super::seccomp::{SyscallFilter, forbid_other_architectures};
use crate::process::limits;
use crate::process::plan::ShimPlan;
use crate::secrets::BUNDLE_FILE;
use crate::secrets::{AttemptSecret, SECRETS_DIR};
use blixard_guest::trust;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;
use rustix::process::{Rlimit, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

/// The default environment, which the job's own variables override.
const DEFAULT_ENV: &[(&str, &str)] = &[
    ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin"),
    ("HOME", WORK_DIR),
    ("TMPDIR", "/tmp"),
    ("USER", "job"),
    ("LOGNAME", "job"),
    ("SHELL", "/bin/sh"),
    ("LANG", "C.UTF-8"),
];

/// The inputs of the child process that execs the job.
pub(crate) struct ExecContext<'s> {
    pub(crate) plan: &'s ShimPlan,
    pub(crate) program: Program,
    /// Its standard input, output and error.
    pub(crate) streams: [OwnedFd; 3],
    /// The files to write to in order to join each of its cgroups.
    pub(crate) cgroup_files: Vec<File>,
    pub(crate) filter: &'s SyscallFilter,
}

/// The reason that the job did not start.
#[derive(Debug)]
pub(crate) enum ExecFailure {
    /// The exec failed.
    Program(io::Error),
    /// Setting up the sandbox failed.
    Sandbox(io::Error),
}

/// The program to exec: the job's own or, for a VM, blixard itself.
pub(crate) fn program(plan: &ShimPlan, secrets: &[AttemptSecret]) -> io::Result<Program> {
    let mut variables: BTreeMap<String, String> =
        DEFAULT_ENV.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    if let Some(machine) = &plan.machine {
        // This path works whichever host files are visible in the sandbox (proc(5)).
        let argv = [&["/proc/self/exe".to_owned()], machine.arguments.as_slice()].concat();
        return Program::new(&argv, &variables);
    }
    if plan.order.has_authorities() {
        variables.extend(trust::variables(BUNDLE_FILE));
    }
    variables.extend(plan.order.variables());
    variables.extend(secrets.iter().map(|secret| secret.env_entry(SECRETS_DIR)));
    Program::new(&plan.order.argv, &variables)
}

/// Enters the sandbox and execs the job. Returns only on failure.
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
        // 0 means the writing process.
        join_file.write_all(b"0").map_err(with_context("the cgroup"))?;
    }
    // Make the job's cgroup the root of its view.
    unshare(CloneFlags::CLONE_NEWCGROUP).map_err(with_context("a cgroup namespace"))?;
    rustix::stdio::dup2_stdin(input)?;
    rustix::stdio::dup2_stdout(output)?;
    rustix::stdio::dup2_stderr(errors)?;
    let device = plan.machine.as_ref().and_then(|machine| machine.device.as_ref());
    switch_user(plan.uid, device.map(|(_, group)| *group)).map_err(with_context("the job's user"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::chdir(WORK_DIR).map_err(with_context(WORK_DIR))?;
    SigSet::empty().thread_set_mask()?;
    reset_signals()?;
    // This comes last, because it forbids calls that the steps above need.
    filter.install().map_err(with_context("the seccomp filter"))
}

/// Sets resource limits, empties the capability bounding set and sets no_new_privs. The zygote does this in advance;
/// every job inherits the restrictions, and no exec can lift them.
pub(crate) fn restrict_privileges() -> io::Result<()> {
    for (resource, soft, hard) in limits::RLIMITS {
        // Root in a container may not be allowed to raise a limit.
        let hard = getrlimit(*resource).maximum.map_or(*hard, |current_max| current_max.min(*hard));
        let limit = Rlimit { current: Some(hard.min(*soft)), maximum: Some(hard) };
        setrlimit(*resource, limit).map_err(with_context("a limit"))?;
    }
    for bit in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit)) {
            Ok(()) => {}
            // Past the last capability that the kernel knows.
            Err(rustix::io::Errno::INVAL) => break,
            Err(error) => return Err(with_context("a capability")(error)),
        }
    }
    set_no_new_privs(true)?;
    forbid_other_architectures()
}

/// Sets the uid, the gid and at most one supplementary group, and drops all capabilities.
fn switch_user(uid: u32, extra_group: Option<u32>) -> io::Result<()> {
    let (user, group) = (rustix::process::Uid::from_raw(uid), rustix::process::Gid::from_raw(uid));
    let extra_group: Vec<_> = extra_group.map(rustix::process::Gid::from_raw).into_iter().collect();
    set_thread_groups(&extra_group)?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    // Giving up the last root uid clears all capability sets except the inheritable one (capabilities(7)).
    let none = CapabilitySet::empty();
    let sets = rustix::thread::CapabilitySets { effective: none, permitted: none, inheritable: none };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(())
}
