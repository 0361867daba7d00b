//! The shim: the parent of a job's processes, forked by the zygote (`blixard shim`). It outlives the daemon, stores the
//! job's output, enforces the timeout and records the outcome.
//!
//! ```text
//!   daemon ── starts ──► shim (PID 1 in the job's namespace: its exit kills all others)
//!      ▲                  │ └──► job (PID 2; the shim is its parent and gets its exact status)
//!      └──── socket ──────┘       └──► descendants; orphans are reparented to the shim
//! ```
//!
//! The shim is single-threaded and has no async runtime. It runs as root, so the job can neither signal nor inspect it.
//! The daemon creates the listening socket. So a successful connection means that the shim is running or about to
//! start, and a refused one means that it is gone. Its exit closes all connections.

mod capped_output;
pub(super) mod client;
mod connection;
mod durable;
mod event_loop;
pub(super) mod files;
mod init;
pub(super) mod protocol;
mod unchanged;
pub(super) mod vm_exit;
pub(super) mod zygote;

use super::limits::ERROR_BYTES_MAX;
use super::plan::{self, EXIT, FAULT, FILES_NEW, SHIM, ShimPlan};
use super::sandbox;
use super::sandbox::JobDirs;
use super::sandbox::cgroup::Cgroup;
use super::sandbox::exec;
use super::sandbox::exec::{ExecContext, ExecFailure, exec_job};
use super::sandbox::fork;
use super::sandbox::fork::SingleThreaded;
use super::sandbox::prebuilt::Prebuilt;
use super::sandbox::rootfs::with_context;
use crate::secrets::read_secrets;
use crate::{AttemptExit, AttemptOutcome, OutputStream, SAVED_FILES, Shortage};
use blixard_engine_host::process::start_ticks;
use capped_output::{CappedOutput, OutputFile};
use event_loop::{MainProcess, ShimLoop, ShimStreams};
use files::{CopyErrors, TreeCopy};
use init::ChildReaper;
use rustix::fs::{Mode, OFlags, fchown, fcntl_setfl, mkdirat, openat, readlinkat, renameat};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Gid, Uid, WaitStatus};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use vm_exit::VmExitReport;
use zygote::{CLEAN_EXIT, ShimResources};

/// The entry point of `blixard shim`: runs the zygote. Standard input is the connection to the daemon.
pub fn run(arguments: &[PathBuf]) -> ExitCode {
    match zygote::run(shim_main, arguments) {
        Ok(()) => ExitCode::SUCCESS,
        // The daemon notices at the next job and starts a new zygote.
        Err(_) => ExitCode::FAILURE,
    }
}

/// The shim's main function: runs the plan in the run directory until all the job's processes have exited.
fn shim_main(single_threaded: &mut SingleThreaded, resources: ShimResources) -> i32 {
    match supervise(single_threaded, resources) {
        Ok(true) => CLEAN_EXIT,
        // On an error nothing was recorded, and the daemon reports the job as lost.
        Ok(false) | Err(_) => !CLEAN_EXIT,
    }
}

/// Returns true if all the job's processes have exited and had no channel to any outside process.
fn supervise(single_threaded: &mut SingleThreaded, resources: ShimResources) -> io::Result<bool> {
    let ShimResources { run_dir, socket, secrets, prebuilt, children } = resources;
    // Keep it open until the outcome is recorded: a client that finds it closed reads the files.
    let listener = UnixListener::from(socket);
    let run_dir = Rc::new(run_dir);
    match start_job(single_threaded, &run_dir, &listener, secrets, prebuilt, children) {
        Ok(StartResult::Started(mut running)) => {
            let started_ms = running.started_ms;
            let result = running.run_to_completion();
            let is_clean = result.is_ok() && running.plan.machine.is_none();
            let exit = result.unwrap_or_else(|error| {
                // If this fails too, the shim's exit kills them.
                let _ = init::kill_and_reap_all();
                plan::exit_without_stats(AttemptOutcome::Lost(format!("the job's shim failed: {error}")), started_ms)
            });
            let written = plan::write(run_dir.as_fd(), EXIT, &exit);
            // Close the listener before the connections, so that a client that reconnects is refused at once.
            drop(listener);
            let SupervisedJob { cgroup, plan, event_loop, .. } = *running;
            drop(event_loop);
            cgroup.remove(&plan.group);
            written.map(|()| is_clean)
        }
        Ok(StartResult::ExecFailed(exit)) => plan::write(run_dir.as_fd(), EXIT, &exit).map(|()| true),
        Err(error) => plan::write(run_dir.as_fd(), FAULT, &error.to_string()).map(|()| false),
    }
}

/// The result of starting the job.
enum StartResult {
    Started(Box<SupervisedJob>),
    /// The program could not be executed.
    ExecFailed(AttemptExit),
}

/// The shim's state while the job runs.
struct SupervisedJob {
    plan: ShimPlan,
    run_dir: Rc<OwnedFd>,
    dirs: JobDirs,
    cgroup: Cgroup,
    event_loop: ShimLoop,
    started_ms: u64,
}

fn start_job(
    single_threaded: &mut SingleThreaded,
    run_dir: &Rc<OwnedFd>,
    listener: &UnixListener,
    secrets: Option<OwnedFd>,
    prebuilt: Prebuilt,
    children: ChildReaper,
) -> io::Result<StartResult> {
    listener.set_nonblocking(true)?;
    rustix::process::fchdir(run_dir)?;
    let plan: ShimPlan =
        plan::read(Path::new("."), plan::PLAN)?.ok_or_else(|| io::Error::other("the plan is missing"))?;
    rustix::process::setsid()?;
    Cgroup::open(&plan.shim_cgroups)?.join()?;
    let pid = host_pid(&prebuilt.proc)?;
    let start_ticks = start_ticks(pid)?.ok_or_else(|| io::Error::other("this process is not in /proc"))?;
    plan::write_in_place(run_dir.as_fd(), SHIM, &plan::ShimIdentity { pid, start_ticks })
        .map_err(with_context(SHIM))?;
    let cgroup = Cgroup::open(&plan.cgroups)?;
    let output = |stream| CappedOutput::new(OutputFile::new(run_dir.clone(), stream), plan.order.output_bytes_max);
    let [out, err] = [OutputStream::Out, OutputStream::Err].map(output);
    let (proc, filter) = (prebuilt.proc.clone(), prebuilt.filter.clone());
    let dirs = sandbox::enter(&plan, prebuilt)?;
    let secrets = secrets.map(File::from).map(read_secrets).transpose()?.unwrap_or_default();
    sandbox::secrets::mount(&plan, &secrets)?;
    let StdioPipes { job: streams, input, out: from_out, err: from_err } =
        StdioPipes::create(plan.order.input, plan.uid)?;
    let context = ExecContext {
        plan: &plan,
        program: exec::program(&plan, &secrets)?,
        streams,
        cgroup_files: cgroup.open_join_files()?,
        filter: &filter,
    };
    let started_ms = plan::now_ms();
    let (mut job_host_pid, mut failure) = (Ok(0), None);
    let pid = fork::vfork(single_threaded, || {
        job_host_pid = host_pid(&proc);
        failure = Some(exec_job(&context));
    })?;
    drop(context);
    match failure {
        None => {
            let timeout = plan.order.timeout_ms.map(|timeout_ms| (timeout_ms, plan.order.grace_ms));
            let streams = ShimStreams { input, outputs: [(from_out, out), (from_err, err)] };
            let job = MainProcess { pid, host_pid: job_host_pid? };
            let event_loop = ShimLoop::new(listener.try_clone()?, children, job, streams, timeout)?;
            let run_dir = run_dir.clone();
            Ok(StartResult::Started(Box::new(SupervisedJob { plan, run_dir, dirs, cgroup, event_loop, started_ms })))
        }
        Some(failure) => {
            init::kill_and_reap_all()?;
            cgroup.remove(&plan.group);
            match failure {
                ExecFailure::Program(error) => {
                    let name = plan.order.argv.first().filter(|_| plan.machine.is_none());
                    let mut message = with_context(name.map_or("blixard", String::as_str))(error).to_string();
                    message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
                    Ok(StartResult::ExecFailed(plan::exit_without_stats(
                        AttemptOutcome::NotStarted(message),
                        started_ms,
                    )))
                }
                ExecFailure::Sandbox(error) => Err(error),
            }
        }
    }
}

/// This process's PID on the host.
fn host_pid(proc: &File) -> io::Result<u32> {
    let myself = readlinkat(proc, "self", Vec::new())?;
    let pid = myself.to_str().ok().and_then(|pid| pid.parse().ok());
    pid.ok_or_else(|| io::Error::other("this process is not in /proc"))
}

/// Both ends of the job's standard streams.
struct StdioPipes {
    /// The job's ends.
    job: [OwnedFd; 3],
    input: Option<OwnedFd>,
    out: OwnedFd,
    err: OwnedFd,
}

impl StdioPipes {
    fn create(with_input: bool, uid: u32) -> io::Result<StdioPipes> {
        let (job_in, input) = if with_input {
            let (read, write) = job_owned_pipe(uid)?;
            (read, Some(nonblocking(write)?))
        } else {
            (OwnedFd::from(File::open("/dev/null")?), None)
        };
        let (out, job_out) = job_owned_pipe(uid)?;
        let (err, job_err) = job_owned_pipe(uid)?;
        Ok(StdioPipes { job: [job_in, job_out, job_err], input, out: nonblocking(out)?, err: nonblocking(err)? })
    }
}

/// A pipe owned by the job's user, so that the job can reopen it, as in `echo x > /dev/stderr`.
fn job_owned_pipe(uid: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
    // Both ends share one inode.
    fchown(&read, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)))?;
    Ok((read, write))
}

/// Makes the shim's end non-blocking. The other end is unaffected (pipe(2)).
fn nonblocking(end: OwnedFd) -> io::Result<OwnedFd> {
    fcntl_setfl(&end, OFlags::NONBLOCK)?;
    Ok(end)
}

/// Converts a wait status.
fn outcome_of(status: WaitStatus) -> AttemptOutcome {
    let byte = |number: i32| u8::try_from(number).ok();
    let code = status.exit_status().and_then(byte).map(AttemptOutcome::Code);
    code.or_else(|| status.terminating_signal().and_then(byte).map(AttemptOutcome::Signal))
        .unwrap_or_else(|| AttemptOutcome::Lost(format!("unexpected wait status: {status:?}")))
}

impl SupervisedJob {
    /// Serves the job until all its processes have exited, and returns the outcome.
    fn run_to_completion(&mut self) -> io::Result<AttemptExit> {
        let (status, stop_reason) = self.event_loop.run_until_exit()?;
        let ended_ms = plan::now_ms();
        let killed = init::kill_and_reap_all()?;
        let [(out_bytes, out_truncated), (err_bytes, err_truncated)] = self.event_loop.finish();
        let vm_exit = if self.plan.machine.is_some() { VmExitReport::read() } else { VmExitReport::default() };
        let leftover_processes = match self.plan.machine {
            // This namespace held only the VM and its helpers.
            Some(_) => vm_exit.leftover_processes,
            None => u32::try_from(killed).unwrap_or(u32::MAX),
        };
        let outcome =
            vm_exit.unforced_exit().or(stop_reason).or_else(|| vm_exit.outcome()).unwrap_or_else(|| outcome_of(status));
        let usage = self.cgroup.usage();
        // Setting the input aside frees space, so this comes first.
        let shortage = self.find_full_dir().or(vm_exit.shortage);
        let mut files_lost = [vm_exit.files_lost, self.describe_shortage(shortage), self.set_input_aside()].concat();
        let unsaved = self.save_files();
        files_lost.extend(unsaved.messages);
        if let Err(error) = durable::sync_results(self.run_dir.as_fd()) {
            files_lost.push(format!("the job's output and files may not have reached the disk: {error}"));
        }
        let started_ms = self.event_loop.clock_started_ms().unwrap_or(self.started_ms);
        let out_of_memory = usage.oom_kills > 0 || vm_exit.out_of_memory;
        let (cpu_ms, memory_peak_bytes) = match vm_exit.usage {
            Some((cpu_ms, memory_peak_bytes)) => (cpu_ms, Some(memory_peak_bytes)),
            // This cgroup held only the process that relayed the job's streams.
            None if self.plan.order.shared_vm_dir.is_some() => (0, None),
            None => (usage.cpu_ms, usage.memory_peak_bytes),
        };
        let oom_kills = u32::try_from(usage.oom_kills).unwrap_or(u32::MAX).saturating_add(vm_exit.oom_kills);
        Ok(AttemptExit {
            // A job that was stopped had no chance to wait for its processes.
            leftover_processes: if matches!(outcome, AttemptOutcome::Code(_)) { leftover_processes } else { 0 },
            oom_kills,
            outcome,
            out_of_memory,
            cpu_ms,
            memory_peak_bytes,
            started_ms,
            ended_ms,
            out_bytes,
            err_bytes,
            out_truncated,
            err_truncated,
            files_lost,
            shortage: shortage.or(unsaved.has_lost_data.then_some(Shortage::Saving)),
        })
    }

    /// The directories whose files are saved.
    fn result_dirs(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [&self.dirs.work].into_iter().chain(&self.dirs.image_changes).map(AsFd::as_fd)
    }

    /// Many programs do not say that a write has failed, and a pipeline hides the status of those that do. For a job in
    /// a VM, the working directory has the copy of the guest's.
    fn find_full_dir(&self) -> Option<Shortage> {
        if self.result_dirs().any(files::is_full) {
            return Some(Shortage::WorkDir);
        }
        files::is_full(&self.dirs.temp).then_some(Shortage::TempDir)
    }

    fn describe_shortage(&self, shortage: Option<Shortage>) -> Vec<String> {
        if shortage != Some(Shortage::WorkDir) || self.plan.machine.is_some() {
            return Vec::new();
        }
        vec!["its working directory was full, so files may be cut short".to_owned()]
    }

    /// Leaves only the job's results in the working directory. Returns error messages.
    fn set_input_aside(&self) -> Vec<String> {
        match unchanged::set_aside(self.run_dir.as_fd(), self.dirs.work.as_fd()) {
            Ok(()) => Vec::new(),
            Err(error) => vec![format!("cannot record which files of the input are unchanged: {error}")],
        }
    }

    /// Copies the results, which disappear with the mount namespace, into the run directory.
    fn save_files(&self) -> CopyErrors {
        self.try_save_files().unwrap_or_else(|error| CopyErrors {
            messages: vec![format!("cannot save the job's files: {error}")],
            has_lost_data: true,
        })
    }

    fn try_save_files(&self) -> io::Result<CopyErrors> {
        let mut sources = Vec::new();
        for dir in self.result_dirs() {
            if !files::is_empty(dir)? {
                sources.push(dir);
            }
        }
        if sources.is_empty() {
            return Ok(CopyErrors::default());
        }
        mkdirat(&self.run_dir, FILES_NEW, Mode::RWXU)?;
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        let new = openat(&self.run_dir, FILES_NEW, flags, Mode::empty())?;
        let errors = TreeCopy::run(rustix::process::geteuid().as_raw(), &sources, new.as_fd());
        renameat(&self.run_dir, FILES_NEW, &self.run_dir, SAVED_FILES)?;
        Ok(errors)
    }
}
