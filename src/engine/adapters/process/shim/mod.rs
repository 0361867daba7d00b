//! The parent of a job's processes, which `blixard shim` makes (`nursery.rs`). It outlives the daemon: it keeps what the job prints, ends it when
//! its time is over, and writes down how it ended.
//!
//! ```text
//!   daemon ── starts ──► shim (1 in the job's pid namespace: when it is gone, so are all others)
//!      ▲                  │ └──► job (2; the shim is its parent, and so hears its exact end)
//!      └──── socket ──────┘       └──► whatever it starts; those whose parents end go to the shim
//! ```
//!
//! A process of one thread, without a runtime. It is root, and so the job can neither signal it nor look into it. The socket came from the daemon,
//! listening: from the moment it is there, who can connect knows that there is a shim or will be one, and who is refused knows that there is none
//! any more. Its end is the end of all connections.

mod capped_output;
pub(super) mod client;
mod connection;
mod event_loop;
mod files;
mod init;
pub(super) mod protocol;
pub(super) mod vm_exit;
pub(super) mod zygote;

use super::limits::ERROR_BYTES_MAX;
use super::plan::{self, EXIT, FAULT, FILES_NEW, SHIM, ShimPlan};
use super::sandbox;
use super::sandbox::cgroup::Cgroup;
use super::sandbox::exec;
use super::sandbox::exec::{ExecContext, ExecFailure, exec_job};
use super::sandbox::fork;
use super::sandbox::fork::SingleThreaded;
use super::sandbox::prebuilt::Prebuilt;
use super::sandbox::rootfs::with_context;
use crate::engine::adapters::{AttemptExit, AttemptOutcome, OutputStream, SAVED_FILES};
use crate::engine::host::process::start_ticks;
use capped_output::{CappedOutput, OutputFile};
use event_loop::{MainProcess, ShimLoop, ShimStreams};
use files::TreeCopy;
use init::ChildReaper;
use rustix::fs::{Mode, OFlags, fchown, fcntl_setfl, mkdirat, openat, readlinkat, renameat};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Gid, Uid, WaitStatus};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use vm_exit::VmExitReport;
use zygote::{CLEAN_EXIT, ShimResources};

/// Makes shims until there is no daemon any more. Standard input is the connection to it.
pub fn run() -> ExitCode {
    match zygote::run(shim_main) {
        Ok(()) => ExitCode::SUCCESS,
        // The daemon finds out with the next job, and starts another one.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Runs the plan of this run folder, and stays until nothing of the job runs any more.
fn shim_main(single_threaded: &mut SingleThreaded, resources: ShimResources) -> i32 {
    match supervise(single_threaded, resources) {
        Ok(true) => CLEAN_EXIT,
        // An error: nothing could be written down, and the job is found lost.
        Ok(false) | Err(_) => !CLEAN_EXIT,
    }
}

/// True: all of it has ended, and could reach nobody else.
fn supervise(single_threaded: &mut SingleThreaded, resources: ShimResources) -> io::Result<bool> {
    let ShimResources { run_dir, socket, prebuilt, children } = resources;
    // Open until all is written down: who finds it closed reads what is there.
    let listener = UnixListener::from(socket);
    let run_dir = Rc::new(run_dir);
    match start_job(single_threaded, &run_dir, &listener, prebuilt, children) {
        Ok(StartResult::Started(mut running)) => {
            let started_ms = running.started_ms;
            let result = running.run_to_completion();
            let is_clean = result.is_ok() && running.plan.machine.is_none();
            let exit = result.unwrap_or_else(|error| {
                // If this fails, too, all of it goes with the shim.
                let _ = init::kill_and_reap_all();
                plan::exit_without_stats(AttemptOutcome::Lost(format!("the job's shim failed: {error}")), started_ms)
            });
            let written = plan::write(run_dir.as_fd(), EXIT, &exit);
            // First this, then the connections: who asks anew when they end is refused at once.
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

/// What has become of the start.
enum StartResult {
    Started(Box<SupervisedJob>),
    /// Its program can't be started.
    ExecFailed(AttemptExit),
}

/// A job with its shim around.
struct SupervisedJob {
    plan: ShimPlan,
    run_dir: Rc<OwnedFd>,
    work_dir: OwnedFd,
    cgroup: Cgroup,
    event_loop: ShimLoop,
    started_ms: u64,
}

fn start_job(
    single_threaded: &mut SingleThreaded,
    run_dir: &Rc<OwnedFd>,
    listener: &UnixListener,
    prebuilt: Prebuilt,
    children: ChildReaper,
) -> io::Result<StartResult> {
    listener.set_nonblocking(true)?;
    rustix::process::fchdir(run_dir)?;
    let plan: ShimPlan = plan::read(Path::new("."), plan::PLAN)?.ok_or_else(|| io::Error::other("there is no plan"))?;
    rustix::process::setsid()?;
    Cgroup::open(&plan.shim_cgroups)?.join()?;
    let pid = host_pid(&prebuilt.proc)?;
    let start_ticks = start_ticks(pid)?.ok_or_else(|| io::Error::other("/proc does not know this process"))?;
    plan::write_in_place(run_dir.as_fd(), SHIM, &plan::ShimIdentity { pid, start_ticks })
        .map_err(with_context(SHIM))?;
    let cgroup = Cgroup::open(&plan.cgroups)?;
    let output = |stream| CappedOutput::new(OutputFile::new(run_dir.clone(), stream), plan.order.output_bytes_max);
    let [out, err] = [OutputStream::Out, OutputStream::Err].map(output);
    let (proc, filter) = (prebuilt.proc.clone(), prebuilt.filter.clone());
    let work_dir = sandbox::enter(&plan, prebuilt)?;
    let StdioPipes { job: streams, input, out: from_out, err: from_err } =
        StdioPipes::create(plan.order.input, plan.uid)?;
    let context = ExecContext {
        plan: &plan,
        program: exec::program(&plan)?,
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
            Ok(StartResult::Started(Box::new(SupervisedJob {
                plan,
                run_dir,
                work_dir,
                cgroup,
                event_loop,
                started_ms,
            })))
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

/// This process, as the host counts it.
fn host_pid(proc: &File) -> io::Result<u32> {
    let myself = readlinkat(proc, "self", Vec::new())?;
    let pid = myself.to_str().ok().and_then(|pid| pid.parse().ok());
    pid.ok_or_else(|| io::Error::other("/proc does not know this process"))
}

/// The ends of the job's streams.
struct StdioPipes {
    /// The job's own.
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

/// A pipe that is the job's user's, who may open it anew: `echo x > /dev/stderr`.
fn job_owned_pipe(uid: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
    // Both ends are of one file.
    fchown(&read, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)))?;
    Ok((read, write))
}

/// An end at which nothing is waited for. The other end is not concerned (pipe(2)).
fn nonblocking(end: OwnedFd) -> io::Result<OwnedFd> {
    fcntl_setfl(&end, OFlags::NONBLOCK)?;
    Ok(end)
}

/// How a process ended by itself.
fn outcome_of(status: WaitStatus) -> AttemptOutcome {
    let byte = |number: i32| u8::try_from(number).ok();
    let code = status.exit_status().and_then(byte).map(AttemptOutcome::Code);
    code.or_else(|| status.terminating_signal().and_then(byte).map(AttemptOutcome::Signal))
        .unwrap_or_else(|| AttemptOutcome::Lost(format!("the kernel says of its end: {status:?}")))
}

impl SupervisedJob {
    /// Until nothing of it runs any more.
    fn run_to_completion(&mut self) -> io::Result<AttemptExit> {
        let (status, stop_reason) = self.event_loop.run_until_exit()?;
        let ended_ms = plan::now_ms();
        init::kill_and_reap_all()?;
        let [(out_bytes, out_truncated), (err_bytes, err_truncated)] = self.event_loop.finish();
        let vm_exit = if self.plan.machine.is_some() { VmExitReport::read() } else { VmExitReport::default() };
        let outcome =
            vm_exit.unforced_exit().or(stop_reason).or_else(|| vm_exit.outcome()).unwrap_or_else(|| outcome_of(status));
        let usage = self.cgroup.usage();
        let files_lost = [vm_exit.files_lost, self.save_files()].concat();
        let started_ms = self.event_loop.clock_started_ms().unwrap_or(self.started_ms);
        let out_of_memory = usage.oom_kills > 0 || vm_exit.out_of_memory;
        let (cpu_ms, memory_peak_bytes) = match vm_exit.usage {
            Some((cpu_ms, memory_peak_bytes)) => (cpu_ms, Some(memory_peak_bytes)),
            // Here was only who carried its streams.
            None if self.plan.order.shared_vm_dir.is_some() => (0, None),
            None => (usage.cpu_ms, usage.memory_peak_bytes),
        };
        Ok(AttemptExit {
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
        })
    }

    /// The work folder goes with the last process that can see it.
    fn save_files(&self) -> Vec<String> {
        let output = files::is_empty(self.work_dir.as_fd()).and_then(|empty| {
            if empty {
                return Ok(Vec::new());
            }
            mkdirat(&self.run_dir, FILES_NEW, Mode::RWXU)?;
            let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
            let new = openat(&self.run_dir, FILES_NEW, flags, Mode::empty())?;
            let errors = TreeCopy::run(rustix::process::geteuid().as_raw(), self.work_dir.as_fd(), new.as_fd());
            renameat(&self.run_dir, FILES_NEW, &self.run_dir, SAVED_FILES)?;
            Ok(errors)
        });
        output.unwrap_or_else(|error| vec![format!("the job's files: {error}")])
    }
}
