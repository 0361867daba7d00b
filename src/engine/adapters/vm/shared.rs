//! `isolation=shared`: a job's command runs in a machine that is there anyhow, beside what else runs in it.
//!
//! Its process on the host is `blixard machine` as well, only that it starts no machine and talks with the guest of one that runs, over one of
//! the channels that each machine has for that. When that process ends, however it does, the guest ends the command.

use super::{REQUEST_FILE, VmAttempt, exec_request, request_file_error};
use crate::engine::adapters::process::{ProcessAdapter, VmProcessSpec};
use crate::engine::adapters::{Adapter, AdapterError, Attempt, AttemptSpec, JobOutput, OutputStream};
use crate::engine::hypervisor::qemu::{EXEC_SLOTS, exec_socket};
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// In the run folder: which channel of which machine its attempt has.
const CHANNEL_FILE: &str = "visit";

/// The channels that attempts have. Two that have the same one wait for each other, so that a mistake here costs time and nothing else.
type ChannelCounts = Arc<Mutex<BTreeMap<PathBuf, usize>>>;

/// Commands in machines that run.
#[derive(Debug)]
pub struct SharedVmAdapter {
    process: Arc<ProcessAdapter>,
    channel_counts: ChannelCounts,
}

/// A channel, for as long as somebody looks after its attempt.
#[derive(Debug)]
pub(super) struct ChannelClaim {
    socket: PathBuf,
    counts: ChannelCounts,
}

impl ChannelClaim {
    fn new(socket: PathBuf, counts: &ChannelCounts) -> ChannelClaim {
        *counts.lock().unwrap_or_else(PoisonError::into_inner).entry(socket.clone()).or_default() += 1;
        ChannelClaim { socket, counts: counts.clone() }
    }
}

impl Drop for ChannelClaim {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.socket) {
            *count -= 1;
        }
        counts.retain(|_, count| *count > 0);
    }
}

impl SharedVmAdapter {
    /// With the sandboxes of `process`.
    pub fn new(process: Arc<ProcessAdapter>) -> SharedVmAdapter {
        SharedVmAdapter { process, channel_counts: ChannelCounts::default() }
    }

    /// The channel of this machine that the fewest have.
    fn claim_channel(&self, vm: &Path) -> Option<ChannelClaim> {
        let socket = {
            let counts = self.channel_counts.lock().unwrap_or_else(PoisonError::into_inner);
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
            return Err(AdapterError::Refused("there is no machine for it to run in: say vm=".to_owned()));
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
