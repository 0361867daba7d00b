//! A job that was started, as the daemon sees it: it asks the job's shim, and when that is gone, it reads what the shim has left.

use super::leftover;
use crate::engine::adapters::process::limits::{ANSWER_WITHIN, CONNECTS_MAX};
use crate::engine::adapters::process::plan;
use crate::engine::adapters::process::plan::{EXIT, FAULT, FILES_NEW, Plan, SHIM, Shim};
use crate::engine::adapters::process::shim::client::{Link, failed};
use crate::engine::adapters::process::shim::protocol::{FEED_BYTES_MAX, Reply, Request};
use crate::engine::adapters::{AdapterError, Attempt, Exit, How, Order};
use crate::engine::host::process::{Process, boot_id};
use crate::engine::host::{Groups, HostProcesses, Processes};
use async_trait::async_trait;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};

pub(crate) struct Started {
    run_dir: PathBuf,
    plan: Plan,
    groups: Arc<Groups>,
    /// 0: not known, or gone.
    pid: AtomicU32,
    /// The connection by which it is fed; one feeds at a time.
    feeding: Mutex<Option<Link>>,
    /// The connection by which it was asked how it began: its end is awaited there, too.
    begun: Mutex<Option<Link>>,
    exit: OnceCell<Exit>,
}

impl Started {
    pub(crate) fn new(run_dir: &Path, plan: Plan, groups: Arc<Groups>) -> Started {
        let (feeding, begun, exit) = (Mutex::default(), Mutex::default(), OnceCell::new());
        Started { run_dir: run_dir.to_owned(), plan, groups, pid: AtomicU32::new(0), feeding, begun, exit }
    }

    /// Waits until its shim has started the job, or has not.
    pub(crate) async fn begun(&self, within: Duration) -> Result<(), AdapterError> {
        if let Some((link, Reply::Job(pid))) = self.ask_within(within, Request::Job).await? {
            self.pid.store(pid.unwrap_or(0), Ordering::Relaxed);
            *self.begun.lock().await = Some(link);
            return Ok(());
        }
        match plan::read::<String>(&self.run_dir, FAULT).map_err(|error| failed(&self.run_dir, error))? {
            Some(sentence) => Err(AdapterError::Failed(format!("the job can't be contained: {sentence}"))),
            // It has ended already, or its end will say what is known of it.
            None if self.was_begun()? => Ok(()),
            None => Err(failed(&self.run_dir, "the job's shim has ended before there was a job")),
        }
    }

    /// It has not said in time that it has begun: ends whatever there is of it, and gives the error if it is sure that it never did, else
    /// [`AdapterError::Unsure`].
    pub(crate) async fn never_begun(&self, error: AdapterError) -> AdapterError {
        let never = match self.end_now().await {
            Ok(()) => self.had_no_job().await,
            Err(left) => Err(left),
        };
        match never {
            Ok(true) => error,
            Ok(false) => AdapterError::Unsure(error.to_string()),
            Err(left) => AdapterError::Unsure(format!("{error}; and then: {left}")),
        }
    }

    /// Of one that has ended: was there never a process of the job?
    async fn had_no_job(&self) -> Result<bool, AdapterError> {
        let wrong = |error: std::io::Error| failed(&self.run_dir, error);
        if let Some(exit) = plan::exit(&self.run_dir).map_err(wrong)? {
            return Ok(matches!(exit.how, How::NotStarted(_)));
        }
        // Without a shim there was no job, and one that could not begin it has said so. One that has had no time yet may still begin it.
        Ok(plan::read::<String>(&self.run_dir, FAULT).map_err(wrong)?.is_some()
            || (!self.is_alive().await? && self.shim()?.is_none()))
    }

    /// Is there a shim?
    pub(crate) async fn is_alive(&self) -> Result<bool, AdapterError> {
        Ok(Link::open(&self.run_dir).await?.is_some())
    }

    /// Has there been a shim? It writes down who it is before there is a job. A host that fell may have lost that; then there may have been one.
    pub(crate) fn was_begun(&self) -> Result<bool, AdapterError> {
        for name in [SHIM, FAULT, EXIT] {
            if self.run_dir.join(name).try_exists().map_err(|error| failed(&self.run_dir, error))? {
                return Ok(true);
            }
        }
        Ok(boot_id().map_err(|error| failed(&self.run_dir, error))? != self.plan.boot_id)
    }

    /// Ends what runs of it, and returns when its shim's process is gone: one that does not obey is killed.
    pub(crate) async fn end_now(&self) -> Result<(), AdapterError> {
        let asked = async {
            let link = self.ask_within(ANSWER_WITHIN, Request::Cancel { grace_ms: 0 }).await?;
            if let Some((link, _done)) = link {
                link.ended().await;
            }
            self.shim_gone().await
        };
        if let Ok(Ok(())) = tokio::time::timeout(ANSWER_WITHIN, asked).await {
            return Ok(());
        }
        if let Some(shim) = self.shim()? {
            let ended = HostProcesses.end(shim.pid, shim.start_ticks, &self.plan.boot_id).await;
            ended.map_err(|error| AdapterError::Failed(error.to_string()))?;
        }
        Ok(())
    }

    fn shim(&self) -> Result<Option<Shim>, AdapterError> {
        plan::read::<Shim>(&self.run_dir, SHIM).map_err(|error| failed(&self.run_dir, error))
    }

    /// The process itself goes a moment after its socket.
    async fn shim_gone(&self) -> Result<(), AdapterError> {
        let Some(shim) = self.shim()? else { return Ok(()) };
        if boot_id().map_err(|error| failed(&self.run_dir, error))? != self.plan.boot_id {
            return Ok(());
        }
        if let Some(process) =
            Process::open(shim.pid, shim.start_ticks).map_err(|error| failed(&self.run_dir, error))?
        {
            process.ended().await;
        }
        Ok(())
    }

    /// The answer, and the connection on which it came. None: the shim is gone.
    async fn ask_within(&self, within: Duration, request: Request) -> Result<Option<(Link, Reply)>, AdapterError> {
        let answer = async {
            let Some(mut link) = Link::open(&self.run_dir).await? else { return Ok(None) };
            let reply = link.ask(request, &[]).await.map_err(|error| failed(&self.run_dir, error))?;
            Ok(reply.map(|reply| (link, reply)))
        };
        let late = |_| failed(&self.run_dir, format!("the job's shim does not answer within {}s", within.as_secs()));
        tokio::time::timeout(within, answer).await.map_err(late)?
    }

    async fn ask(&self, request: Request) -> Result<Option<Reply>, AdapterError> {
        Ok(self.ask_within(ANSWER_WITHIN, request).await?.map(|(_link, reply)| reply))
    }

    fn odd(&self, reply: Reply) -> AdapterError {
        failed(&self.run_dir, format!("the job's shim answered '{reply}'"))
    }

    /// Its time begins now, as this order has it.
    ///
    /// # Errors
    /// It has ended.
    pub(crate) async fn begin(&self, order: &Order) -> Result<(), AdapterError> {
        let (grace_ms, output_bytes_max) = (order.grace_ms, order.output_bytes_max);
        let request = Request::Begin { timeout_ms: order.timeout_ms.unwrap_or(0), grace_ms, output_bytes_max };
        match self.ask(request).await? {
            Some(Reply::Done) => Ok(()),
            Some(other) => Err(self.odd(other)),
            None => Err(AdapterError::Ended),
        }
    }

    /// One piece of the input. Gives what the job has taken.
    async fn feed_piece(&self, link: &mut Option<Link>, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        // Out of its place while it is used: who drops this call must not leave an answer to the next.
        let mut used = match link.take() {
            Some(link) => link,
            None => Link::open(&self.run_dir).await?.ok_or(AdapterError::Ended)?,
        };
        let request = Request::Feed { offset, count: bytes.len() };
        let reply = used.ask(request, bytes).await.map_err(|error| failed(&self.run_dir, error))?;
        *link = Some(used);
        match reply {
            Some(Reply::Taken(taken)) => Ok(taken),
            Some(Reply::Closed(taken)) => Err(AdapterError::InputClosed(taken)),
            Some(Reply::Gap(taken)) => Err(AdapterError::InputGap(taken)),
            Some(other) => Err(self.odd(other)),
            None => Err(AdapterError::Ended),
        }
    }

    /// Waits for the shim's end, and finds out how it went.
    async fn settle(&self) -> Result<Exit, AdapterError> {
        let mut begun = self.begun.lock().await.take();
        for connects in 0.. {
            let link = match begun.take() {
                Some(link) => Some(link),
                None => Link::open(&self.run_dir).await?,
            };
            match link {
                None => break,
                Some(_) if connects == CONNECTS_MAX => {
                    return Err(failed(&self.run_dir, "the job's shim ends its connections, and does not end"));
                }
                Some(link) => link.ended().await,
            }
        }
        let exit = match plan::exit(&self.run_dir).map_err(|error| failed(&self.run_dir, error))? {
            // Its shim has cleared up, or is about to.
            Some(exit) => exit,
            None => {
                let exit = self.lost().await?;
                // What can't be removed now is removed with the attempt, or that says why not.
                if let Err(error) = leftover::remove_group(&self.groups, &self.plan).await {
                    tracing::warn!(job = self.plan.order.job, %error, "a job has ended, and its cgroup is still there");
                }
                exit
            }
        };
        self.pid.store(0, Ordering::Relaxed);
        leftover::discard(self.run_dir.join(FILES_NEW)).await;
        Ok(exit)
    }

    /// Its shim went without a word. What still runs of it is ended before that is said.
    async fn lost(&self) -> Result<Exit, AdapterError> {
        let fault: Option<String> = plan::read(&self.run_dir, FAULT).map_err(|error| failed(&self.run_dir, error))?;
        let host = boot_id().map_err(|error| failed(&self.run_dir, error))?;
        let how = match fault {
            Some(sentence) => How::HostFault(format!("the job can't be contained: {sentence}")),
            None if host != self.plan.boot_id => {
                How::Lost("the host was started anew while the job ran, or before it was told how it ended".to_owned())
            }
            None => How::Lost("the job's shim was killed, and the job with it; see the host's log".to_owned()),
        };
        leftover::end_group(&self.plan).await.map_err(AdapterError::Failed)?;
        let started_ms = std::fs::metadata(self.run_dir.join(plan::PLAN)).and_then(|found| found.modified());
        let started_ms = started_ms.ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        let started_ms = started_ms.and_then(|at| u64::try_from(at.as_millis()).ok()).unwrap_or(0);
        let mut exit = plan::without_figures(how, started_ms);
        let bytes = |which: &str| std::fs::metadata(self.run_dir.join(which)).map_or(0, |found| found.len());
        (exit.out_bytes, exit.err_bytes) = (bytes("out"), bytes("err"));
        plan::settle(&self.run_dir, &exit).map_err(|error| failed(&self.run_dir, error))
    }
}

#[async_trait]
impl Attempt for Started {
    fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let mut link = self.feeding.lock().await;
        let mut taken = None;
        let mut at = offset;
        for piece in bytes.chunks(FEED_BYTES_MAX) {
            taken = Some(self.feed_piece(&mut link, at, piece).await?);
            at = at.saturating_add(u64::try_from(piece.len()).unwrap_or(0));
        }
        match taken {
            Some(taken) => Ok(taken),
            None => self.taken().await,
        }
    }

    async fn taken(&self) -> Result<u64, AdapterError> {
        match self.ask(Request::Taken).await? {
            Some(Reply::Taken(taken)) => Ok(taken),
            Some(other) => Err(self.odd(other)),
            None => Err(AdapterError::Ended),
        }
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        match self.ask(Request::EndInput).await? {
            // What has ended reads no more.
            Some(Reply::Taken(_)) | None => Ok(()),
            Some(other) => Err(self.odd(other)),
        }
    }

    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError> {
        match self.ask(Request::Cancel { grace_ms }).await? {
            Some(Reply::Done) | None => Ok(()),
            Some(other) => Err(self.odd(other)),
        }
    }

    async fn ended(&self) -> Result<Exit, AdapterError> {
        self.exit.get_or_try_init(|| self.settle()).await.cloned()
    }
}
