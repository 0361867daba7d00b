//! The VM adapter (`isolation=vm`): it runs a job in a dedicated VM.
//!
//! On the host this is an ordinary process job: it is sandboxed, and its shim stores the output, enforces the limits
//! and records the outcome. The process is `blixard machine`, which boots QEMU and runs the command through the guest
//! agent. Code that escapes from the guest is therefore still in a job's sandbox, with its own user and, unless the job
//! asked for one, no network.

mod files;
mod job_vm;
pub mod pool;
pub mod reader;
pub mod runner;
mod secrets;
mod shape;
pub mod shared;
mod templates;
pub mod tree;

pub use pool::PoolAdapter;
pub use shared::SharedVmAdapter;

use super::process::{ProcessAdapter, VmProcessSpec};
use super::{
    Adapter, AdapterError, Attempt, AttemptExit, AttemptSpec, CommandLimits, JobBootImage, JobOutput, OutputStream,
};
use async_trait::async_trait;
use blixard_engine_host::cgroups::mapping_overhead_bytes;
use blixard_engine_host::command;
use blixard_engine_hypervisor::Qemu;
use blixard_engine_hypervisor::qemu::{JobVmSpec, TCG_CACHE_MIB};
use blixard_guest::exec_protocol::GuestCommandSpec;
use blixard_guest::trust;
use reader::{ReaderSpec, ReaderVm};
use shared::ChannelClaim;
use std::io;
use std::path::Path;
use std::sync::Arc;
use templates::{Template, Templates};
use tokio_util::sync::CancellationToken;

/// The file in the run directory that holds the exec request for the guest. It is sent as the first line of input to
/// `blixard machine`.
const REQUEST_FILE: &str = "ask";
/// The command's working directory in the guest.
const GUEST_WORK_DIR: &str = "/work";
/// Enough guest memory for a kernel, its modules and the agent.
pub const MEMORY_BYTES_MIN: u64 = 96 << 20;
/// QEMU's memory in addition to the guest's: its own, and the translation cache when it emulates.
const OVERHEAD_BYTES: u64 = (128 + TCG_CACHE_MIB) << 20;

/// The adapter that runs each job in a dedicated VM.
#[derive(Debug)]
pub struct VmAdapter {
    templates: Templates,
    process: Arc<ProcessAdapter>,
    qemu: Arc<Qemu>,
}

impl VmAdapter {
    pub fn new(process: Arc<ProcessAdapter>, qemu: Arc<Qemu>) -> VmAdapter {
        VmAdapter { process, qemu, templates: Templates::default() }
    }

    /// Keeps up to `limit` templates in `dir`, which holds the run directories of jobs.
    #[must_use]
    pub fn with_templates(self, dir: &Path, limit: usize) -> VmAdapter {
        VmAdapter { templates: Templates::new(dir, limit), ..self }
    }

    /// Validates the spec for a VM and returns its boot image.
    fn check<'o>(&self, spec: &'o AttemptSpec) -> Result<&'o JobBootImage, AdapterError> {
        let Some(boot) = &spec.boot else {
            return Err(AdapterError::Refused("a job in a VM needs an image to boot: give image=".to_owned()));
        };
        if spec.memory_bytes < MEMORY_BYTES_MIN {
            let min_mib = MEMORY_BYTES_MIN >> 20;
            return Err(AdapterError::Refused(format!(
                "memory= must be at least {min_mib}M in a VM, to hold the guest kernel"
            )));
        }
        Ok(boot)
    }

    fn process_spec(&self, spec: &AttemptSpec, boot: &JobBootImage, template: Option<&Template>) -> VmProcessSpec {
        let mut process = self.process_with_disks(spec, boot, &[]);
        process.files.extend(template.map(|template| (template.file(), "template".to_owned())));
        process
    }

    fn process_with_disks(
        &self,
        spec: &AttemptSpec,
        boot: &JobBootImage,
        nbd_disks: &[(String, Option<String>)],
    ) -> VmProcessSpec {
        let job = JobVmSpec {
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
            kernel: "/image/kernel",
            initrd: "/image/initrd",
            cmdline: &boot.cmdline,
            disk: spec.container.as_ref().map(|_| "/image/disk"),
            nbd_disks,
            network: spec.needs_network_card(),
        };
        let arguments = ["machine", "--"].map(str::to_owned).into_iter().chain(self.qemu.job_command(&job)).collect();
        let mut files = vec![(boot.kernel.clone(), "kernel".to_owned()), (boot.initrd.clone(), "initrd".to_owned())];
        files.extend(spec.container.clone().map(|disk| (disk, "disk".to_owned())));
        files.extend(spec.has_tree.then(|| (spec.run_dir.join(tree::DIR), tree::DIR.to_owned())));
        let device = self.qemu.kvm().map(|(path, group)| (path.to_owned(), group));
        let memory_bytes = OVERHEAD_BYTES + mapping_overhead_bytes(spec.memory_bytes);
        VmProcessSpec { arguments, files, device, socket: None, memory_bytes }
    }
}

/// The exec request for the guest.
fn exec_request(spec: &AttemptSpec) -> GuestCommandSpec {
    GuestCommandSpec {
        argv: spec.argv.clone(),
        env: trust::variables(trust::BUNDLE).filter(|_| spec.has_authorities()).chain(spec.variables()).collect(),
        dir: GUEST_WORK_DIR.to_owned(),
        disk_bytes: Some(spec.work_dir_bytes()),
        has_stdin: spec.input,
    }
}

fn request_file_error(run_dir: &Path, error: &io::Error) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", run_dir.join(REQUEST_FILE).display()))
}

#[async_trait]
impl Adapter for VmAdapter {
    fn name(&self) -> &'static str {
        "vm"
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.process.probe().await?;
        let version = command::run(self.qemu.binary(), &["--version"]).await;
        version.map(drop).map_err(|error| AdapterError::Unavailable(format!("cannot run jobs in VMs: {error}")))
    }

    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        let boot = self.check(spec)?;
        let template = self.templates.for_job(spec).await;
        if spec.has_tree {
            tree::create_dir(&spec.run_dir)
                .map_err(|error| AdapterError::Failed(format!("cannot prepare tree=: {error}")))?;
        }
        let line = exec_request(spec).print() + "\n";
        std::fs::write(spec.run_dir.join(REQUEST_FILE), line)
            .map_err(|error| request_file_error(&spec.run_dir, &error))?;
        let attempt = self
            .process
            .start_attempt(
                &AttemptSpec { input: true, ..spec.clone() },
                Some(self.process_spec(spec, boot, template.as_deref())),
            )
            .await?;
        VmAttempt::send_request(attempt, &spec.run_dir, None).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        match self.process.adopt(run_dir).await? {
            // The daemon that started it may have died before sending the exec request.
            Some(attempt) => VmAttempt::send_request(attempt, run_dir, None).await.map(Some),
            None => Ok(None),
        }
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.process.remove(run_dir).await
    }

    async fn start_reader(&self, spec: ReaderSpec) -> Result<ReaderVm, AdapterError> {
        reader::start(self, spec).await
    }

    async fn run_background(&self, stop: CancellationToken) {
        self.templates.run(self, stop).await;
    }

    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        self.process.output(run_dir, stream).await
    }
}

/// An attempt whose input starts with the exec request. This wrapper hides the request from the job's input offsets.
struct VmAttempt {
    attempt: Arc<dyn Attempt>,
    /// The length of the request.
    request_bytes: u64,
    /// Its channel to a shared VM.
    _channel: Option<ChannelClaim>,
}

impl VmAttempt {
    async fn send_request(
        attempt: Arc<dyn Attempt>,
        run_dir: &Path,
        channel: Option<ChannelClaim>,
    ) -> Result<Arc<dyn Attempt>, AdapterError> {
        let line = std::fs::read(run_dir.join(REQUEST_FILE)).map_err(|error| request_file_error(run_dir, &error))?;
        let vm_attempt = VmAttempt { attempt, request_bytes: line.len() as u64, _channel: channel };
        let sent = match vm_attempt.attempt.input_accepted().await {
            // The request was sent before. Feeding it again could block on a job that does not read.
            Ok(accepted) if accepted >= vm_attempt.request_bytes => Ok(accepted),
            Ok(_) => vm_attempt.attempt.feed(0, &line).await,
            Err(error) => Err(error),
        };
        match sent {
            // On these errors the process has exited, or will itself report why it could not start.
            Ok(_) | Err(AdapterError::Ended | AdapterError::InputClosed(_)) => {}
            Err(error) => return Err(AdapterError::Indeterminate(error.to_string())),
        }
        let has_input = GuestCommandSpec::parse(String::from_utf8_lossy(&line).trim_end_matches('\n'))
            .is_ok_and(|request| request.has_stdin);
        if !has_input {
            vm_attempt.attempt.end_input().await.map_err(|error| AdapterError::Indeterminate(error.to_string()))?;
        }
        Ok(Arc::new(vm_attempt))
    }

    fn adjust_offset(&self, error: AdapterError) -> AdapterError {
        match error {
            AdapterError::InputClosed(accepted) => {
                AdapterError::InputClosed(accepted.saturating_sub(self.request_bytes))
            }
            AdapterError::InputGap(accepted) => AdapterError::InputGap(accepted.saturating_sub(self.request_bytes)),
            error => error,
        }
    }
}

#[async_trait]
impl Attempt for VmAttempt {
    fn pid(&self) -> Option<u32> {
        self.attempt.pid()
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let accepted = self.attempt.feed(offset.saturating_add(self.request_bytes), bytes).await;
        accepted.map(|accepted| accepted.saturating_sub(self.request_bytes)).map_err(|error| self.adjust_offset(error))
    }

    async fn input_accepted(&self) -> Result<u64, AdapterError> {
        let accepted = self.attempt.input_accepted().await;
        accepted.map(|accepted| accepted.saturating_sub(self.request_bytes)).map_err(|error| self.adjust_offset(error))
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        self.attempt.end_input().await
    }

    async fn start_clock(&self, limits: CommandLimits) -> Result<(), AdapterError> {
        self.attempt.start_clock(limits).await
    }

    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError> {
        self.attempt.cancel(grace_ms).await
    }

    async fn ended(&self) -> Result<AttemptExit, AdapterError> {
        self.attempt.ended().await
    }
}
