//! How a process becomes the job: into its cgroup, out of root's rights, and into its program.

use super::WORK;
use super::fork::heed_broken_pipes;
use super::program::Program;
use super::rootfs::named;
use super::seccomp::{Filter, forbid_other_processors};
use crate::engine::adapters::process::limits;
use crate::engine::adapters::process::plan::Plan;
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
const VARIABLES: &[(&str, &str)] = &[
    ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin"),
    ("HOME", WORK),
    ("TMPDIR", "/tmp"),
    ("USER", "job"),
    ("LOGNAME", "job"),
    ("SHELL", "/bin/sh"),
    ("LANG", "C.UTF-8"),
];

/// What is handed to the process that becomes the job.
pub(crate) struct Handed<'s> {
    pub(crate) plan: &'s Plan,
    pub(crate) program: Program,
    /// Its standard input, output and error.
    pub(crate) streams: [OwnedFd; 3],
    /// By which it goes into each of its cgroups.
    pub(crate) groups: Vec<File>,
    pub(crate) filter: &'s Filter,
}

/// Why there is no job.
#[derive(Debug)]
pub(crate) enum Why {
    /// Its program can't be started.
    Program(io::Error),
    /// It could not be contained.
    Fault(io::Error),
}

/// The job's program, or blixard itself as its machine.
pub(crate) fn program(plan: &Plan) -> io::Result<Program> {
    let mut variables: BTreeMap<String, String> =
        VARIABLES.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    if let Some(machine) = &plan.machine {
        // Whatever of the host is in sight: the kernel knows which program this is (proc(5)).
        let words = [&["/proc/self/exe".to_owned()], machine.arguments.as_slice()].concat();
        return Program::new(&words, &variables);
    }
    variables.extend(plan.order.variables());
    Program::new(&plan.order.argv, &variables)
}

/// Becomes the job. Comes back only if that fails.
pub(crate) fn become_job(handed: &Handed<'_>) -> Why {
    match contain(handed) {
        Err(error) => Why::Fault(error),
        Ok(()) => Why::Program(handed.program.become_it()),
    }
}

fn contain(handed: &Handed<'_>) -> io::Result<()> {
    let Handed { plan, streams: [input, output, errors], groups, filter, .. } = handed;
    rustix::process::setsid()?;
    for mut door in groups {
        // 0 is who writes it.
        door.write_all(b"0").map_err(named("the cgroup"))?;
    }
    // So that its own is the root of what it sees.
    unshare(CloneFlags::CLONE_NEWCGROUP).map_err(named("a cgroup namespace"))?;
    rustix::stdio::dup2_stdin(input)?;
    rustix::stdio::dup2_stdout(output)?;
    rustix::stdio::dup2_stderr(errors)?;
    let device = plan.machine.as_ref().and_then(|machine| machine.device.as_ref());
    become_user(plan.uid, device.map(|(_, group)| *group)).map_err(named("the job's user"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    rustix::process::chdir(WORK).map_err(named(WORK))?;
    SigSet::empty().thread_set_mask()?;
    heed_broken_pipes()?;
    // The last: it forbids some of what was needed so far.
    filter.forbid().map_err(named("the filter of system calls"))
}

/// What no job may have is given up long before there is one, by the process that all others are copies of: no program that they become gets more
/// rights than they have, or may take more of the kernel.
pub(crate) fn renounce() -> io::Result<()> {
    for (resource, soft, hard) in limits::RESOURCES {
        // Root in a container may not have the right to raise a limit.
        let hard = getrlimit(*resource).maximum.map_or(*hard, |most| most.min(*hard));
        let limit = Rlimit { current: Some(hard.min(*soft)), maximum: Some(hard) };
        setrlimit(*resource, limit).map_err(named("a limit"))?;
    }
    for bit in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit)) {
            Ok(()) => {}
            // Those above the last one that the kernel knows are no capabilities.
            Err(rustix::io::Errno::INVAL) => break,
            Err(error) => return Err(named("a capability")(error)),
        }
    }
    set_no_new_privs(true)?;
    forbid_other_processors()
}

/// The uid and gid, no group beside but this one, and no capability.
fn become_user(uid: u32, beside: Option<u32>) -> io::Result<()> {
    let (user, group) = (rustix::process::Uid::from_raw(uid), rustix::process::Gid::from_raw(uid));
    let beside: Vec<_> = beside.map(rustix::process::Gid::from_raw).into_iter().collect();
    set_thread_groups(&beside)?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    // With the last uid that is root's the kernel takes the capabilities away (capabilities(7)), but for those that a program would inherit.
    let none = CapabilitySet::empty();
    let sets = rustix::thread::CapabilitySets { effective: none, permitted: none, inheritable: none };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(())
}
