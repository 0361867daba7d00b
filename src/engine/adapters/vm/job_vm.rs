//! The VM of a job, in the job's sandbox: booted, loaded from a template, or shared.

use blixard_engine_hypervisor::qemu::{resume_job_vm, save_job_vm};
use blixard_guest::client::GuestClient;
use blixard_guest::exec_protocol::GuestExitReason;
use blixard_guest::session::{READER_SERVICE, SessionSpec};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, UNIX_EPOCH};
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The time for the guest agent to respond: enough for an emulated VM on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// How much of the end of the console is included in an error message.
const CONSOLE_BYTES_MAX: usize = 2_048;
/// The socket of a shared VM, inside the job's sandbox.
const CHANNEL: &str = "/image/channel";
const TEMPLATE: &str = "/image/template";
const MONITOR: &str = "/tmp/monitor";
/// With these arguments, QEMU waits for a template.
const INCOMING: [&str; 5] = ["-qmp", "unix:/tmp/monitor", "-S", "-incoming", "defer"];

type AnyError = Box<dyn std::error::Error>;

/// Starts the VM, or without a QEMU command connects to the shared one, and waits for the guest agent.
pub(super) async fn connect(command: &[OsString]) -> Result<(JobVm, GuestClient), String> {
    if command.is_empty() {
        let stream = UnixStream::connect(CHANNEL)
            .await
            .map_err(|error| format!("cannot connect to the VM's job channel: {error}"))?;
        let mut vm = JobVm { qemu: None, console: Vec::new() };
        // Another job may occupy the channel for as long as it runs.
        return match GuestClient::connect(stream, true).await {
            Ok(guest) => Ok((vm, guest)),
            Err(error) => Err(vm.describe_failure(&error.to_string()).await),
        };
    }
    // An upgraded QEMU may refuse the template.
    if let Ok(template) = File::open(TEMPLATE)
        && let Ok(resumed) = resume(command, template).await
    {
        return Ok(resumed);
    }
    start(command, &[], async |channel| Ok(GuestClient::connect(channel, false).await?)).await
}

async fn resume(command: &[OsString], template: File) -> Result<(JobVm, GuestClient), String> {
    let monitor = UnixListener::bind(MONITOR).map_err(|error| error.to_string())?;
    let load = async |channel| {
        resume_job_vm(monitor.accept().await?.0, template.into()).await?;
        let guest = GuestClient::connect(channel, true).await?;
        guest.reseed().await?;
        guest.write_ctl(&format!("clock {}", UNIX_EPOCH.elapsed()?.as_millis())).await?;
        Ok(guest)
    };
    start(command, &INCOMING, load).await
}

/// Boots the VM, and writes its state to the standard output.
pub(super) async fn save(command: &[OsString], is_reader: bool) -> Result<(), String> {
    let monitor = UnixListener::bind(MONITOR).map_err(|error| error.to_string())?;
    let save = async |channel| {
        let guest = GuestClient::connect(channel, false).await?;
        // An agent that cannot do this must not become a template.
        guest.reseed().await?;
        if is_reader {
            prepare_reader(&guest).await?;
        }
        Ok(save_job_vm(monitor.accept().await?.0, io::stdout().as_fd().try_clone_to_owned()?).await?)
    };
    start(command, &["-qmp", &format!("unix:{MONITOR}")], save).await.map(drop)
}

async fn prepare_reader(guest: &GuestClient) -> Result<(), AnyError> {
    let argv = [READER_SERVICE, "prepare"].map(str::to_owned).into();
    let (command, _session) =
        guest.start_session(&SessionSpec { argv, is_service: true, ..Default::default() }).await?;
    if command.wait().await?.reason == GuestExitReason::Code(0) {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&command.read_stderr(0).await?).into())
}

/// Runs a reader's VM, whose channel leads to the daemon. Returns why it has ended.
pub(super) async fn run_reader(command: &[OsString]) -> String {
    let spawn = |more: &[&str]| {
        let channel = std::os::unix::net::UnixStream::connect(super::reader::channel_path())?;
        spawn_with_channel(command, more, channel.into())
    };
    let started = match File::open(TEMPLATE) {
        Ok(template) => {
            UnixListener::bind(MONITOR).and_then(|monitor| Ok((spawn(&INCOMING)?, Some((monitor, template)))))
        }
        Err(_) => spawn(&[]).map(|vm| (vm, None)),
    };
    let (mut vm, template) = match started {
        Ok(started) => started,
        Err(error) => return format!("cannot start QEMU: {error}"),
    };
    let load = async {
        let Some((monitor, template)) = template else { return Ok(()) };
        Ok::<(), AnyError>(resume_job_vm(monitor.accept().await?.0, template.into()).await?)
    };
    let cause = tokio::select! {
        Err(error) = load => format!("its template cannot be loaded: {error}"),
        status = vm.wait_for_exit() => format!("QEMU exited ({status})"),
    };
    vm.describe_failure(&cause).await
}

/// Starts QEMU with further arguments, and gives the guest's channel to `prepare`. After a failure QEMU is gone.
async fn start<T>(
    command: &[OsString],
    more: &[&str],
    prepare: impl AsyncFnOnce(UnixStream) -> Result<T, AnyError>,
) -> Result<(JobVm, T), String> {
    let (mut vm, channel) = spawn_qemu(command, more).map_err(|error| format!("cannot start QEMU: {error}"))?;
    let cause = tokio::select! {
        prepared = timeout(BOOT_TIMEOUT, prepare(channel)) => match prepared {
            Ok(Ok(prepared)) => return Ok((vm, prepared)),
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => "the guest does not respond".to_owned(),
        },
        status = vm.wait_for_exit() => format!("QEMU exited ({status})"),
    };
    Err(vm.describe_failure(&cause).await)
}

/// The QEMU process, which is `None` for a shared VM, and the end of the guest's console output.
pub(super) struct JobVm {
    qemu: Option<Child>,
    console: Vec<u8>,
}

fn spawn_qemu(command: &[OsString], more: &[&str]) -> io::Result<(JobVm, UnixStream)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((spawn_with_channel(command, more, theirs.into())?, UnixStream::from_std(ours)?))
}

/// Starts QEMU, with the guest channel as its stdin and the console as its stdout.
fn spawn_with_channel(command: &[OsString], more: &[&str], channel: OwnedFd) -> io::Result<JobVm> {
    let (program, arguments) = command.split_first().ok_or_else(|| io::Error::other("the QEMU command is empty"))?;
    let mut qemu = Command::new(program);
    qemu.args(arguments).args(more).stdin(channel).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(JobVm { qemu: Some(qemu.spawn()?), console: Vec::new() })
}

impl JobVm {
    /// Waits for QEMU to exit. Drains the console meanwhile, because a full pipe would block the guest.
    pub(super) async fn wait_for_exit(&mut self) -> String {
        let Some(qemu) = &mut self.qemu else { return std::future::pending().await };
        let mut chunk = vec![0; CONSOLE_BYTES_MAX];
        while let Some(console) = &mut qemu.stdout {
            match console.read(&mut chunk).await {
                Ok(read) if read > 0 => self.console.extend_from_slice(chunk.get(..read).unwrap_or_default()),
                _ => break,
            }
            let excess = self.console.len().saturating_sub(CONSOLE_BYTES_MAX);
            self.console.drain(..excess);
        }
        qemu.wait().await.map_or_else(|error| error.to_string(), |status: ExitStatus| status.to_string())
    }

    /// Kills QEMU and builds an error message that includes its stderr and the console.
    pub(super) async fn describe_failure(&mut self, cause: &str) -> String {
        let mut errors = Vec::new();
        if let Some(qemu) = &mut self.qemu {
            let _ = qemu.start_kill();
            self.wait_for_exit().await;
        }
        if let Some(stderr) = self.qemu.as_mut().and_then(|qemu| qemu.stderr.take()) {
            let _ = stderr.take(CONSOLE_BYTES_MAX as u64).read_to_end(&mut errors).await;
        }
        let one_line = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
        let (errors, console) = (one_line(&errors), one_line(&self.console));
        let errors = if errors.is_empty() { String::new() } else { format!("; QEMU's stderr: {errors}") };
        let console = if console.is_empty() { String::new() } else { format!("; last console output: {console}") };
        format!("the job's VM is unusable: {cause}{errors}{console}")
    }
}
