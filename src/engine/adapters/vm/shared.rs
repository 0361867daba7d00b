//! The shared VM adapter (`isolation=shared`): it runs a job in an existing VM, alongside that VM's other work.
//!
//! The host process is also `blixard machine`, but it starts no QEMU. It connects to one of the job channels that every
//! VM has. When that process exits for any reason, the guest agent kills the command.

use super::{REQUEST_FILE, VmAttempt, exec_request, request_file_error};
use crate::process::{ProcessAdapter, VmProcessSpec};
use crate::{Adapter, AdapterError, Attempt, AttemptSpec, JobOutput, OutputStream};
use async_trait::async_trait;
use blixard_engine_hypervisor::qemu::{EXEC_SLOTS, exec_socket};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file in the run directory that holds the path of the attempt's channel.
const CHANNEL_FILE: &str = "visit";

/// The number of attempts on each channel. Attempts that share a channel take turns, so a wrong count only costs time.
type ChannelCounts = Arc<Mutex<BTreeMap<PathBuf, usize>>>;

/// The adapter that runs jobs in existing VMs.
#[derive(Debug)]
pub struct SharedVmAdapter {
    process: Arc<ProcessAdapter>,
    channel_counts: ChannelCounts,
}

/// Counts as one use of a channel for as long as the attempt's handle exists.
#[derive(Debug)]
pub(super) struct ChannelClaim {
    socket: PathBuf,
    counts: ChannelCounts,
}

impl ChannelClaim {
    fn new(socket: PathBuf, counts: &ChannelCounts) -> ChannelClaim {
        *counts.lock().entry(socket.clone()).or_default() += 1;
        ChannelClaim { socket, counts: counts.clone() }
    }
}

impl Drop for ChannelClaim {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        if let Some(count) = counts.get_mut(&self.socket) {
            *count -= 1;
        }
        counts.retain(|_, count| *count > 0);
    }
}

impl SharedVmAdapter {
    pub fn new(process: Arc<ProcessAdapter>) -> SharedVmAdapter {
        SharedVmAdapter { process, channel_counts: ChannelCounts::default() }
    }

    /// Claims the least used channel of this VM.
    fn claim_channel(&self, vm: &Path) -> Option<ChannelClaim> {
        let socket = {
            let counts = self.channel_counts.lock();
            let count = |socket: &PathBuf| counts.get(socket).copied().unwrap_or(0);
            (0..EXEC_SLOTS).map(|number| exec_socket(vm, number)).min_by_key(count)
        };
        socket.map(|socket| ChannelClaim::new(socket, &self.channel_counts))
    }
}

#[async_trait]
impl Adapter for SharedVmAdapter {
    fn name(&self) -> &'static str {
        "shared"
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.process.probe().await
    }

    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        let Some(channel) = spec.shared_vm_dir.as_ref().and_then(|vm| self.claim_channel(vm)) else {
            return Err(AdapterError::Refused("a shared job needs a VM to run in: give vm=".to_owned()));
        };
        let mut request = exec_request(spec);
        request.dir = format!("{}/{}-{}", request.dir, spec.job, spec.attempt);
        let write = |name: &str, text: String| {
            std::fs::write(spec.run_dir.join(name), text).map_err(|error| request_file_error(&spec.run_dir, &error))
        };
        write(REQUEST_FILE, request.print() + "\n")?;
        write(CHANNEL_FILE, channel.socket.display().to_string())?;
        let vm = VmProcessSpec {
            arguments: ["machine", "--visit"].map(str::to_owned).into(),
            files: Vec::new(),
            device: None,
            socket: Some(channel.socket.clone()),
            memory_bytes: 0,
        };
        let attempt = self.process.start_attempt(&AttemptSpec { input: true, ..spec.clone() }, Some(vm)).await?;
        VmAttempt::send_request(attempt, &spec.run_dir, Some(channel)).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        let Some(attempt) = self.process.adopt(run_dir).await? else { return Ok(None) };
        let socket =
            std::fs::read_to_string(run_dir.join(CHANNEL_FILE)).map_err(|error| request_file_error(run_dir, &error))?;
        VmAttempt::send_request(attempt, run_dir, Some(ChannelClaim::new(socket.into(), &self.channel_counts)))
            .await
            .map(Some)
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.process.remove(run_dir).await
    }

    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        self.process.output(run_dir, stream).await
    }
}
