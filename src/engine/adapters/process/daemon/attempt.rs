//! The daemon's handle to a started attempt. It queries the shim while that runs, and reads the shim's files
//! afterwards.

use super::leftover;
use crate::process::limits::{RECONNECTS_MAX, REPLY_TIMEOUT};
use crate::process::plan;
use crate::process::plan::{EXIT, FAULT, FILES_NEW, SHIM, ShimIdentity, ShimPlan};
use crate::process::shim::client::{ShimClient, run_dir_error};
use crate::process::shim::protocol::{FEED_BYTES_MAX, ShimReply, ShimRequest};
use crate::{AdapterError, Attempt, AttemptExit, AttemptOutcome, CommandLimits};
use async_trait::async_trait;
use blixard_engine_host::process::{Process, boot_id};
use blixard_engine_host::{CgroupTree, HostProcesses, Processes};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};

pub(crate) struct ProcessAttempt {
    run_dir: PathBuf,
    plan: ShimPlan,
    groups: Arc<CgroupTree>,
    /// 0 if the process is unknown or has exited.
    pid: AtomicU32,
    /// The connection for sending input. The lock serializes writers.
    input_link: Mutex<Option<ShimClient>>,
    /// The connection on which the start was confirmed. It is reused to wait for the shim's exit.
    start_confirmation: Mutex<Option<ShimClient>>,
    exit: OnceCell<AttemptExit>,
}

impl ProcessAttempt {
    pub(crate) fn new(run_dir: &Path, plan: ShimPlan, groups: Arc<CgroupTree>) -> ProcessAttempt {
        let (input_link, start_link, exit) = (Mutex::default(), Mutex::default(), OnceCell::new());
        ProcessAttempt {
            run_dir: run_dir.to_owned(),
            plan,
            groups,
            pid: AtomicU32::new(0),
            input_link,
            start_confirmation: start_link,
            exit,
        }
    }

    /// Waits until the shim has started the job or failed to.
    pub(crate) async fn start_confirmation(&self, timeout: Duration) -> Result<(), AdapterError> {
        if let Some((link, ShimReply::Job(pid))) = self.request_with_timeout(timeout, ShimRequest::Job).await? {
            self.pid.store(pid.unwrap_or(0), Ordering::Relaxed);
            *self.start_confirmation.lock().await = Some(link);
            return Ok(());
        }
        match plan::read::<String>(&self.run_dir, FAULT).map_err(|error| run_dir_error(&self.run_dir, error))? {
            Some(message) => Err(AdapterError::Failed(format!("cannot sandbox the job: {message}"))),
            // The job has already ended; `ended` reports the outcome.
            None if self.may_have_started()? => Ok(()),
            None => Err(run_dir_error(&self.run_dir, "the job's shim exited before starting the job")),
        }
    }

    /// Kills an attempt whose start was not confirmed. Returns `error` if the job certainly never started, and
    /// [`AdapterError::Indeterminate`] otherwise.
    pub(crate) async fn abort_start(&self, error: AdapterError) -> AdapterError {
        let never_started = match self.terminate().await {
            Ok(()) => self.had_no_job().await,
            Err(cleanup_error) => Err(cleanup_error),
        };
        match never_started {
            Ok(true) => error,
            Ok(false) => AdapterError::Indeterminate(error.to_string()),
            Err(cleanup_error) => AdapterError::Indeterminate(format!("{error}; cleanup also failed: {cleanup_error}")),
        }
    }

    /// For an ended attempt: true if the job's process never existed.
    async fn had_no_job(&self) -> Result<bool, AdapterError> {
        let to_error = |error: std::io::Error| run_dir_error(&self.run_dir, error);
        if let Some(exit) = plan::read_exit(&self.run_dir).map_err(to_error)? {
            return Ok(matches!(exit.outcome, AttemptOutcome::NotStarted(_)));
        }
        // There was no job if the shim reported a fault or never existed. A live shim that has not recorded itself yet
        // may still start it.
        Ok(plan::read::<String>(&self.run_dir, FAULT).map_err(to_error)?.is_some()
            || (!self.is_alive().await? && self.shim()?.is_none()))
    }

    /// True if the shim's socket accepts connections.
    pub(crate) async fn is_alive(&self) -> Result<bool, AdapterError> {
        Ok(ShimClient::connect(&self.run_dir).await?.is_some())
    }

    /// True if a shim may have existed. A shim records its identity before it starts the job. A host crash can lose
    /// that record, so this is always true after a reboot.
    pub(crate) fn may_have_started(&self) -> Result<bool, AdapterError> {
        for name in [SHIM, FAULT, EXIT] {
            if self.run_dir.join(name).try_exists().map_err(|error| run_dir_error(&self.run_dir, error))? {
                return Ok(true);
            }
        }
        Ok(boot_id().map_err(|error| run_dir_error(&self.run_dir, error))? != self.plan.boot_id)
    }

    /// Kills the attempt and waits for the shim to exit. An unresponsive shim is killed.
    pub(crate) async fn terminate(&self) -> Result<(), AdapterError> {
        let graceful = async {
            let link = self.request_with_timeout(REPLY_TIMEOUT, ShimRequest::Cancel { grace_ms: 0 }).await?;
            if let Some((link, _done)) = link {
                link.closed().await;
            }
            self.wait_for_shim_exit().await
        };
        if let Ok(Ok(())) = tokio::time::timeout(REPLY_TIMEOUT, graceful).await {
            return Ok(());
        }
        if let Some(shim) = self.shim()? {
            let ended = HostProcesses.kill(shim.pid, shim.start_ticks, &self.plan.boot_id).await;
            ended.map_err(|error| AdapterError::Failed(error.to_string()))?;
        }
        Ok(())
    }

    fn shim(&self) -> Result<Option<ShimIdentity>, AdapterError> {
        plan::read::<ShimIdentity>(&self.run_dir, SHIM).map_err(|error| run_dir_error(&self.run_dir, error))
    }

    /// Waits for the shim's process, which exits shortly after closing its socket.
    async fn wait_for_shim_exit(&self) -> Result<(), AdapterError> {
        let Some(shim) = self.shim()? else { return Ok(()) };
        if boot_id().map_err(|error| run_dir_error(&self.run_dir, error))? != self.plan.boot_id {
            return Ok(());
        }
        if let Some(process) =
            Process::open(shim.pid, shim.start_ticks).map_err(|error| run_dir_error(&self.run_dir, error))?
        {
            process.exited().await;
        }
        Ok(())
    }

    /// Sends a request on a new connection and returns the connection with the reply; `None` if the shim is gone.
    async fn request_with_timeout(
        &self,
        timeout: Duration,
        request: ShimRequest,
    ) -> Result<Option<(ShimClient, ShimReply)>, AdapterError> {
        let exchange = async {
            let Some(mut link) = ShimClient::connect(&self.run_dir).await? else { return Ok(None) };
            let reply = link.request(request, &[]).await.map_err(|error| run_dir_error(&self.run_dir, error))?;
            Ok(reply.map(|reply| (link, reply)))
        };
        let timed_out =
            |_| run_dir_error(&self.run_dir, format!("the job's shim did not respond within {}s", timeout.as_secs()));
        tokio::time::timeout(timeout, exchange).await.map_err(timed_out)?
    }

    async fn send_request(&self, request: ShimRequest) -> Result<Option<ShimReply>, AdapterError> {
        Ok(self.request_with_timeout(REPLY_TIMEOUT, request).await?.map(|(_link, reply)| reply))
    }

    fn unexpected_reply(&self, reply: ShimReply) -> AdapterError {
        run_dir_error(&self.run_dir, format!("unexpected reply from the job's shim: '{reply}'"))
    }

    /// Sends one chunk of input and returns the total number of bytes accepted.
    async fn feed_chunk(&self, link: &mut Option<ShimClient>, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        // Take the connection out while in use, so that a dropped call cannot leave its reply for the next one.
        let mut connection = match link.take() {
            Some(link) => link,
            None => ShimClient::connect(&self.run_dir).await?.ok_or(AdapterError::Ended)?,
        };
        let request = ShimRequest::Feed { offset, count: bytes.len() };
        let reply = connection.request(request, bytes).await.map_err(|error| run_dir_error(&self.run_dir, error))?;
        *link = Some(connection);
        match reply {
            Some(ShimReply::Taken(accepted)) => Ok(accepted),
            Some(ShimReply::Closed(accepted)) => Err(AdapterError::InputClosed(accepted)),
            Some(ShimReply::Gap(accepted)) => Err(AdapterError::InputGap(accepted)),
            Some(other) => Err(self.unexpected_reply(other)),
            None => Err(AdapterError::Ended),
        }
    }

    /// Waits for the shim to exit and determines the outcome.
    async fn wait_for_exit(&self) -> Result<AttemptExit, AdapterError> {
        let mut start_link = self.start_confirmation.lock().await.take();
        for connects in 0.. {
            let link = match start_link.take() {
                Some(link) => Some(link),
                None => ShimClient::connect(&self.run_dir).await?,
            };
            match link {
                None => break,
                Some(_) if connects == RECONNECTS_MAX => {
                    return Err(run_dir_error(
                        &self.run_dir,
                        "the job's shim keeps closing connections but does not exit",
                    ));
                }
                Some(link) => link.closed().await,
            }
        }
        let exit = match plan::read_exit(&self.run_dir).map_err(|error| run_dir_error(&self.run_dir, error))? {
            // The shim has cleaned up, or is about to.
            Some(exit) => exit,
            None => {
                let exit = self.record_lost().await?;
                // Removing the attempt retries this and reports any failure.
                if let Err(error) = leftover::remove_cgroup(&self.groups, &self.plan).await {
                    blixard_util::warn!(job = self.plan.order.job, %error, "cannot remove the cgroup of an ended job");
                }
                exit
            }
        };
        self.pid.store(0, Ordering::Relaxed);
        leftover::discard(self.run_dir.join(FILES_NEW)).await;
        Ok(exit)
    }

    /// Records the outcome for a shim that exited without writing one. Kills any remaining processes first.
    async fn record_lost(&self) -> Result<AttemptExit, AdapterError> {
        let fault: Option<String> =
            plan::read(&self.run_dir, FAULT).map_err(|error| run_dir_error(&self.run_dir, error))?;
        let current_boot_id = boot_id().map_err(|error| run_dir_error(&self.run_dir, error))?;
        let how = match fault {
            Some(message) => AttemptOutcome::HostFault(format!("cannot sandbox the job: {message}")),
            None if current_boot_id != self.plan.boot_id => {
                AttemptOutcome::Lost("the host rebooted before the job's result was recorded".to_owned())
            }
            None => {
                AttemptOutcome::Lost("the job's shim was killed, and the job with it; see the host's log".to_owned())
            }
        };
        leftover::kill_cgroup(&self.plan).await.map_err(AdapterError::Failed)?;
        let started_ms = std::fs::metadata(self.run_dir.join(plan::PLAN)).and_then(|metadata| metadata.modified());
        let started_ms = started_ms.ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        let started_ms = started_ms.and_then(|at| u64::try_from(at.as_millis()).ok()).unwrap_or(0);
        let mut exit = plan::exit_without_stats(how, started_ms);
        let bytes = |which: &str| std::fs::metadata(self.run_dir.join(which)).map_or(0, |metadata| metadata.len());
        (exit.out_bytes, exit.err_bytes) = (bytes("out"), bytes("err"));
        plan::record_exit(&self.run_dir, &exit).map_err(|error| run_dir_error(&self.run_dir, error))
    }
}

#[async_trait]
impl Attempt for ProcessAttempt {
    fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let mut link = self.input_link.lock().await;
        let mut accepted = None;
        let mut at = offset;
        for chunk in bytes.chunks(FEED_BYTES_MAX) {
            accepted = Some(self.feed_chunk(&mut link, at, chunk).await?);
            at = at.saturating_add(u64::try_from(chunk.len()).unwrap_or(0));
        }
        match accepted {
            Some(accepted) => Ok(accepted),
            None => self.input_accepted().await,
        }
    }

    async fn input_accepted(&self) -> Result<u64, AdapterError> {
        match self.send_request(ShimRequest::Taken).await? {
            Some(ShimReply::Taken(accepted)) => Ok(accepted),
            Some(other) => Err(self.unexpected_reply(other)),
            None => Err(AdapterError::Ended),
        }
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        match self.send_request(ShimRequest::EndInput).await? {
            // A job that has ended needs no EOF.
            Some(ShimReply::Taken(_)) | None => Ok(()),
            Some(other) => Err(self.unexpected_reply(other)),
        }
    }

    async fn start_clock(&self, limits: CommandLimits) -> Result<(), AdapterError> {
        let CommandLimits { timeout_ms, grace_ms, output_bytes_max } = limits;
        let request = ShimRequest::Begin { timeout_ms: timeout_ms.unwrap_or(0), grace_ms, output_bytes_max };
        match self.send_request(request).await? {
            Some(ShimReply::Done) => Ok(()),
            Some(other) => Err(self.unexpected_reply(other)),
            None => Err(AdapterError::Ended),
        }
    }

    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError> {
        match self.send_request(ShimRequest::Cancel { grace_ms }).await? {
            Some(ShimReply::Done) | None => Ok(()),
            Some(other) => Err(self.unexpected_reply(other)),
        }
    }

    async fn ended(&self) -> Result<AttemptExit, AdapterError> {
        self.exit.get_or_try_init(|| self.wait_for_exit()).await.cloned()
    }
}
