//! `/export` and `/apply`: the cluster's objects as a spec file, with one line `KIND name=NAME attr=value...` each.

mod compare;
mod document;
mod files;
mod hostdev;
mod kinds;
mod line;
mod plan;
mod storage;
mod up;
mod vm;

use crate::access::open_quota::QuotaGuard;
use crate::core::commit::{self, End, Progress, Sink, WriteError};
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal, message};
use blixard_util::blocking;
use bytes::Bytes;
use document::Document;
use plan::{Plan, Step};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::OnceCell;

const DOCUMENT_BYTES_MAX: u64 = 16 << 20;

pub(crate) const USAGE: &str = "\
# Write a spec file of up to 16 MiB and then one of these lines. Read the changes from the same open file.
diff              # only show the changes
apply             # make them; if a line is refused, nothing is changed
apply prune=yes   # also delete the objects of the file's set that it no longer has; diff takes it too
apply up=yes      # leave existing VMs as they are, and list each VM's turn; diff takes it too, and protected=yes
apply up=yes turn=NAME   # apply only this VM's line, in one transaction with the update that a container then needs
# A spec file has lines such as `vm name=web image=debian`, with the attributes of that kind's `new`. The kinds are
# user, pool, queue, storage, volume, hostdev, vm, plan and hook. `set name=NAME` puts the objects it creates in a set.
";

pub(super) fn open_export(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let quota = request.server.open_quota().acquire(request.caller)?.into();
    Ok(Arc::new(Export { open: OpenContext::of(request), quota, text: Arc::default(), cursor: ReplyBuffer::default() }))
}

#[derive(Clone)]
struct Export {
    open: OpenContext,
    quota: Arc<QuotaGuard>,
    text: Arc<OnceCell<Bytes>>,
    /// A stream has no offsets.
    cursor: ReplyBuffer,
}

impl Handle for Export {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let Export { open, quota, text, cursor } = self.clone();
        let render = async move || {
            let text = blocking::run(move || kinds::export(&open.server.state(), &open.caller.user));
            let text = text.await.map_err(Refusal::fault)??;
            quota.charge(text.len()).map(|()| Bytes::from(text))
        };
        Completion::Later(Box::pin(async move {
            let text = text.get_or_try_init(render).await?;
            cursor.read(count, || text.clone()).resolve().await
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }

    fn is_confidential(&self) -> bool {
        true
    }
}

pub(super) fn open_apply(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let open = OpenContext::of(request);
    let reply = ReplyBuffer::default();
    let quota = request.server.open_quota().acquire(request.caller)?;
    let is_unfinished = Arc::new(AtomicBool::new(false));
    let sink = Apply {
        open: open.clone(),
        quota,
        text: Vec::new(),
        reply: reply.clone(),
        is_readable: mode.read,
        is_unfinished: is_unfinished.clone(),
        shown_deletions: None,
    };
    Ok(commit::open(open.clone(), sink, move |_, count| {
        // An empty reply would mean that the cluster matches the file.
        if is_unfinished.load(Ordering::SeqCst) {
            return Completion::Now(open.record_error(Err(unfinished())));
        }
        reply.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }))
}

fn unfinished() -> Refusal {
    Refusal::invalid("invalid spec file: nothing was done; end it with the line 'apply'")
}

struct Apply {
    open: OpenContext,
    quota: QuotaGuard,
    text: Vec<u8>,
    reply: ReplyBuffer,
    is_readable: bool,
    /// The text so far lacks its last line.
    is_unfinished: Arc<AtomicBool>,
    /// Those of a `diff prune=yes` on this open file, which its user may have confirmed.
    shown_deletions: Option<Vec<String>>,
}

impl Sink for Apply {
    const IS_CONFIDENTIAL: bool = true;

    async fn write(&mut self, _offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        self.reply.set(String::new());
        let bytes = self.text.len() + data.len();
        if bytes as u64 > DOCUMENT_BYTES_MAX {
            let message = format!("the spec file exceeds the limit of {} MiB; split it", DOCUMENT_BYTES_MAX >> 20);
            return Err(Refusal::new(Code::TooLong, message).into());
        }
        self.quota.charge(bytes)?;
        self.text.extend_from_slice(&data);
        let is_complete = Document::is_complete(&self.text);
        self.is_unfinished.store(!is_complete && !self.text.is_empty(), Ordering::SeqCst);
        match is_complete {
            true => Ok(Progress::Complete),
            false if self.is_readable => Ok(Progress::Accepted),
            // A close cannot fail, so `cp FILE apply` would seem to have worked.
            false => Err(Refusal::invalid(
                "invalid spec file: end it with the line 'apply'; to write it in parts, open this file read-write",
            )
            .into()),
        }
    }

    async fn commit(&mut self) -> Result<(), WriteError> {
        let text = std::mem::take(&mut self.text);
        let open = self.open.clone();
        open.server.engine().sync().await?;
        let plan = blocking::run(move || plan(&open, &text)).await.map_err(Refusal::fault)??;
        if !plan.is_applied {
            self.shown_deletions = plan.deletions;
        } else if self.shown_deletions.take().zip(plan.deletions).is_some_and(|(shown, now)| shown != now) {
            return Err(Refusal::stale("the set has changed since the diff; nothing was done; try again").into());
        } else {
            for upload in plan.uploads {
                self.open.server.engine().submit(self.open.principal(), vec![upload]).await?;
            }
            submit(&self.open, plan.steps).await?;
        }
        self.reply.set(plan.report);
        Ok(())
    }

    fn discard(&mut self) {
        self.text = Vec::new();
    }

    fn close(&mut self, _end: End) -> Result<(), Refusal> {
        match self.text.is_empty() {
            true => Ok(()),
            false => Err(unfinished()),
        }
    }
}

fn plan(open: &OpenContext, text: &[u8]) -> Result<Plan, Refusal> {
    let document = Document::parse(text)?;
    match &document.up {
        Some(options) => up::plan(open, &document, options),
        None => Plan::new(open, &document),
    }
}

/// Submits the steps in one transaction, or in several if that is too long.
async fn submit(open: &OpenContext, steps: Vec<Step>) -> Result<(), Refusal> {
    let (mut rest, mut batch_max) = (steps.as_slice(), steps.len());
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(rest.len().min(batch_max));
        let commands = || batch.iter().flat_map(|step| step.commands.iter().map(move |command| (step, command)));
        let submitted =
            open.server.engine().submit(open.principal(), commands().map(|(_, command)| command.clone()).collect());
        let outcome = submitted.await;
        if batch.len() > 1 && matches!(outcome, Err(Refusal { code: Code::TooLong, index: None, .. })) {
            batch_max = batch.len() / 2;
            continue;
        }
        outcome.map_err(|refusal| {
            let step = refusal.index.and_then(|index| commands().nth(index));
            let origin = step.map(|(step, _)| format!("{}: ", step.origin)).unwrap_or_default();
            let partly =
                if rest.len() < steps.len() { "; a part of the file is in effect; apply it again" } else { "" };
            Refusal::new(refusal.code, message!(origin, refusal.to_message(), partly))
        })?;
        rest = later;
    }
    Ok(())
}
