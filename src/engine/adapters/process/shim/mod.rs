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

use super::limits::SENTENCE_BYTES_MAX;
use super::plan::{self, EXIT, FAULT, FILES_NEW, Plan, SHIM};
use super::sandbox;
use super::sandbox::cgroup::Cgroup;
use super::sandbox::exec;
use super::sandbox::exec::{Handed, Why, become_job};
use super::sandbox::fork;
use super::sandbox::fork::OneThread;
use super::sandbox::prebuilt::Ready;
use super::sandbox::rootfs::named;
use crate::engine::adapters::{Exit, FILES, How, Which};
use crate::engine::host::process::start_ticks;
use capped_output::{Kept, OutputFile};
use event_loop::{Job, Serve, Streams};
use files::Copy;
use init::Children;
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
use vm_exit::Verdict;
use zygote::{ALL_ENDED, Given};

/// Makes shims until there is no daemon any more. Standard input is the connection to it.
pub fn run() -> ExitCode {
    match zygote::run(shim) {
        Ok(()) => ExitCode::SUCCESS,
        // The daemon finds out with the next job, and starts another one.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Runs the plan of this run folder, and stays until nothing of the job runs any more.
fn shim(one_thread: &mut OneThread, given: Given) -> i32 {
    match keep(one_thread, given) {
        Ok(true) => ALL_ENDED,
        // An error: nothing could be written down, and the job is found lost.
        Ok(false) | Err(_) => !ALL_ENDED,
    }
}

/// True: all of it has ended, and could reach nobody else.
fn keep(one_thread: &mut OneThread, given: Given) -> io::Result<bool> {
    let Given { run_dir, socket, ready, children } = given;
    // Open until all is written down: who finds it closed reads what is there.
    let listener = UnixListener::from(socket);
    let run_dir = Rc::new(run_dir);
    match begin(one_thread, &run_dir, &listener, ready, children) {
        Ok(Begun::Runs(mut running)) => {
            let started_ms = running.started_ms;
            let stayed = running.stay();
            let alone = stayed.is_ok() && running.plan.machine.is_none();
            let exit = stayed.unwrap_or_else(|error| {
                // If this fails, too, all of it goes with the shim.
                let _ = init::end_all();
                plan::without_figures(How::Lost(format!("the job's shim failed: {error}")), started_ms)
            });
            let written = plan::write(run_dir.as_fd(), EXIT, &exit);
            // First this, then the connections: who asks anew when they end is refused at once.
            drop(listener);
            let Running { cgroup, plan, serve, .. } = *running;
            drop(serve);
            cgroup.remove(&plan.group);
            written.map(|()| alone)
        }
        Ok(Begun::Never(exit)) => plan::write(run_dir.as_fd(), EXIT, &exit).map(|()| true),
        Err(error) => plan::write(run_dir.as_fd(), FAULT, &error.to_string()).map(|()| false),
    }
}

/// What has become of the start.
enum Begun {
    Runs(Box<Running>),
    /// Its program can't be started.
    Never(Exit),
}

/// A job with its shim around.
struct Running {
    plan: Plan,
    run_dir: Rc<OwnedFd>,
    work: OwnedFd,
    cgroup: Cgroup,
    serve: Serve,
    started_ms: u64,
}

fn begin(
    one_thread: &mut OneThread,
    run_dir: &Rc<OwnedFd>,
    listener: &UnixListener,
    ready: Ready,
    children: Children,
) -> io::Result<Begun> {
    listener.set_nonblocking(true)?;
    rustix::process::fchdir(run_dir)?;
    let plan: Plan = plan::read(Path::new("."), plan::PLAN)?.ok_or_else(|| io::Error::other("there is no plan"))?;
    rustix::process::setsid()?;
    Cgroup::open(&plan.shim_cgroups)?.join()?;
    let pid = host_pid(&ready.proc)?;
    let start_ticks = start_ticks(pid)?.ok_or_else(|| io::Error::other("/proc does not know this process"))?;
    plan::write_alone(run_dir.as_fd(), SHIM, &plan::Shim { pid, start_ticks }).map_err(named(SHIM))?;
    let cgroup = Cgroup::open(&plan.cgroups)?;
    let kept = |which| Kept::new(OutputFile::new(run_dir.clone(), which), plan.order.output_bytes_max);
    let [out, err] = [Which::Out, Which::Err].map(kept);
    let (proc, filter) = (ready.proc.clone(), ready.filter.clone());
    let work = sandbox::enter(&plan, ready)?;
    let Pipes { job: streams, input, out: from_out, err: from_err } = Pipes::make(plan.order.input, plan.uid)?;
    let handed =
        Handed { plan: &plan, program: exec::program(&plan)?, streams, groups: cgroup.doors()?, filter: &filter };
    let started_ms = plan::now_ms();
    let (mut job_host_pid, mut why) = (Ok(0), None);
    let pid = fork::start(one_thread, || {
        job_host_pid = host_pid(&proc);
        why = Some(become_job(&handed));
    })?;
    drop(handed);
    match why {
        None => {
            let timeout = plan.order.timeout_ms.map(|timeout_ms| (timeout_ms, plan.order.grace_ms));
            let streams = Streams { input, outputs: [(from_out, out), (from_err, err)] };
            let job = Job { pid, host_pid: job_host_pid? };
            let serve = Serve::new(listener.try_clone()?, children, job, streams, timeout)?;
            let run_dir = run_dir.clone();
            Ok(Begun::Runs(Box::new(Running { plan, run_dir, work, cgroup, serve, started_ms })))
        }
        Some(why) => {
            init::end_all()?;
            cgroup.remove(&plan.group);
            match why {
                Why::Program(error) => {
                    let name = plan.order.argv.first().filter(|_| plan.machine.is_none());
                    let mut sentence = named(name.map_or("blixard", String::as_str))(error).to_string();
                    sentence.truncate(sentence.floor_char_boundary(SENTENCE_BYTES_MAX));
                    Ok(Begun::Never(plan::without_figures(How::NotStarted(sentence), started_ms)))
                }
                Why::Fault(error) => Err(error),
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
struct Pipes {
    /// The job's own.
    job: [OwnedFd; 3],
    input: Option<OwnedFd>,
    out: OwnedFd,
    err: OwnedFd,
}

impl Pipes {
    fn make(with_input: bool, uid: u32) -> io::Result<Pipes> {
        let (job_in, input) = if with_input {
            let (read, write) = jobs_pipe(uid)?;
            (read, Some(ours(write)?))
        } else {
            (OwnedFd::from(File::open("/dev/null")?), None)
        };
        let (out, job_out) = jobs_pipe(uid)?;
        let (err, job_err) = jobs_pipe(uid)?;
        Ok(Pipes { job: [job_in, job_out, job_err], input, out: ours(out)?, err: ours(err)? })
    }
}

/// A pipe that is the job's user's, who may open it anew: `echo x > /dev/stderr`.
fn jobs_pipe(uid: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
    // Both ends are of one file.
    fchown(&read, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid)))?;
    Ok((read, write))
}

/// An end at which nothing is waited for. The other end is not concerned (pipe(2)).
fn ours(end: OwnedFd) -> io::Result<OwnedFd> {
    fcntl_setfl(&end, OFlags::NONBLOCK)?;
    Ok(end)
}

/// How a process ended by itself.
fn how(status: WaitStatus) -> How {
    let byte = |number: i32| u8::try_from(number).ok();
    let code = status.exit_status().and_then(byte).map(How::Code);
    code.or_else(|| status.terminating_signal().and_then(byte).map(How::Signal))
        .unwrap_or_else(|| How::Lost(format!("the kernel says of its end: {status:?}")))
}

impl Running {
    /// Until nothing of it runs any more.
    fn stay(&mut self) -> io::Result<Exit> {
        let (status, asked) = self.serve.until_the_job_ends()?;
        let ended_ms = plan::now_ms();
        init::end_all()?;
        let [(out_bytes, out_cut), (err_bytes, err_cut)] = self.serve.finish();
        let verdict = if self.plan.machine.is_some() { Verdict::read() } else { Verdict::default() };
        let how = verdict.by_itself().or(asked).or_else(|| verdict.how()).unwrap_or_else(|| how(status));
        let usage = self.cgroup.usage();
        let files_lost = [verdict.files_lost, self.keep_files()].concat();
        let started_ms = self.serve.begun_ms().unwrap_or(self.started_ms);
        let out_of_memory = usage.oom_kills > 0 || verdict.out_of_memory;
        let (cpu_ms, memory_peak_bytes) = match verdict.used {
            Some((cpu_ms, memory_peak_bytes)) => (cpu_ms, Some(memory_peak_bytes)),
            // Here was only who carried its streams.
            None if self.plan.order.visits.is_some() => (0, None),
            None => (usage.cpu_ms, usage.memory_peak_bytes),
        };
        Ok(Exit {
            how,
            out_of_memory,
            cpu_ms,
            memory_peak_bytes,
            started_ms,
            ended_ms,
            out_bytes,
            err_bytes,
            out_cut,
            err_cut,
            files_lost,
        })
    }

    /// The work folder goes with the last process that can see it.
    fn keep_files(&self) -> Vec<String> {
        let kept = files::is_empty(self.work.as_fd()).and_then(|empty| {
            if empty {
                return Ok(Vec::new());
            }
            mkdirat(&self.run_dir, FILES_NEW, Mode::RWXU)?;
            let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
            let new = openat(&self.run_dir, FILES_NEW, flags, Mode::empty())?;
            let lost = Copy::all(rustix::process::geteuid().as_raw(), self.work.as_fd(), new.as_fd());
            renameat(&self.run_dir, FILES_NEW, &self.run_dir, FILES)?;
            Ok(lost)
        });
        kept.unwrap_or_else(|error| vec![format!("the job's files: {error}")])
    }
}
