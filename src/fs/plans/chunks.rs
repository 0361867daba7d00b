//! `backups/NAME/chunks`: the disks of a user's backups at any offset, for `/dump`.

use super::background::too_many;
use super::source::PlanDirectories;
use super::{render, requests};
use crate::core::answer::{self, Answer, Reading};
use crate::core::handles::OpenContext;
use crate::core::server::Extension;
use crate::core::table::RequestContext;
use blixard_api::dump::Backup;
use blixard_engine::local::backup_job::{Action, PlanRequest};
use blixard_engine::local::plan_query::Query;
use blixard_engine_state::PlanId;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use blixard_text::chunk_request::{ChunkRequest, SEGMENT_BYTES};
use blixard_util::task::TaskKind;
use bytes::Bytes;
use futures::TryStreamExt;
use std::sync::Arc;
use tokio::sync::{Mutex, Semaphore, oneshot};

const USAGE: &str = "\
# Write one request, then read its reply from the same open file, up to an empty read.
versions NAME     # a line of JSON for each of your backups of this VM or volume_NAME
backup NAME@TIME  # selects a backup, and gives its disks in JSON; nothing if you have no such backup here
disk NUMBER       # selects one of those disks, counted from 0; it has no reply
read OFFSET       # this 1M chunk as a zstd frame; nothing if it is all zeros
";
const LINE_BYTES_MAX: usize = 256;
/// Each read takes a process, and the rest of those stay free for recoveries.
const READS_MAX: usize = 4;
/// Lookups share the runner with saves and restores, which must find room there.
const LOOKUPS_MAX: usize = 3;

static REQUEST: TaskKind = TaskKind::new("backup-chunks-request");

pub(crate) struct ChunkSlots {
    reads: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
}

impl Default for ChunkSlots {
    fn default() -> ChunkSlots {
        ChunkSlots { reads: Semaphore::new(READS_MAX).into(), lookups: Semaphore::new(LOOKUPS_MAX).into() }
    }
}

impl Extension for ChunkSlots {}

struct ChunksHandle {
    open: OpenContext,
    selection: Arc<parking_lot::Mutex<Selection>>,
    reading: Arc<Mutex<Reading>>,
}

/// Only the chunks of a selected backup can be read, and only the user's own backups can be selected.
#[derive(Default)]
struct Selection {
    backup: Option<Backup>,
    disk: usize,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = requests::open_at_directory(request, mode, "chunks")? {
        return Ok(forwarded);
    }
    let reading = Arc::new(Mutex::new(Reading::of_text(USAGE)));
    Ok(Arc::new(ChunksHandle { open: OpenContext::of(request), selection: Arc::default(), reading }))
}

impl ChunksHandle {
    fn accept(&self, data: &[u8]) -> Result<(), Refusal> {
        let invalid = || Refusal::invalid("invalid request: expected versions, backup, disk or read, and one word");
        let text = blixard_text::decode(data)?;
        let line = text.trim();
        let mut reading = self.reading.try_lock().map_err(|_| Refusal::busy("busy: a read is under way"))?;
        *reading = match line.split_once(' ').filter(|_| line.len() <= LINE_BYTES_MAX).ok_or_else(invalid)? {
            ("versions", name) => Reading::of(answer::later(ask(self.open.clone(), Action::Versions(name.to_owned())))),
            ("backup", name) => Reading::of(self.select(name)),
            ("disk", number) => {
                self.selection.lock().disk = number.parse().map_err(|_| invalid())?;
                Reading::default()
            }
            _ => match line.parse() {
                Ok(ChunkRequest::Read(offset)) => self.read_chunk(offset)?,
                _ => return Err(invalid()),
            },
        };
        Ok(())
    }

    fn select(&self, name: &str) -> Answer {
        let selection = self.selection.clone();
        *selection.lock() = Selection::default();
        let described = ask(self.open.clone(), Action::Describe(name.to_owned()));
        answer::later(async move {
            let json = described.await?;
            selection.lock().backup = serde_json::from_str(&json).ok();
            Ok(json)
        })
    }

    fn read_chunk(&self, offset: u64) -> Result<Reading, Refusal> {
        let selection = self.selection.lock();
        let indexes = selection.backup.as_ref().and_then(|backup| backup.indexes.get(selection.disk));
        let indexes =
            indexes.ok_or_else(|| Refusal::not_found("the disk was not found: select a backup that has it"))?;
        let Some(index) = indexes.get(&(offset - offset % SEGMENT_BYTES)) else { return Ok(Reading::default()) };
        let server = &self.open.server;
        let plan = render::plan(&self.open.request(&server.state()))?.name.clone();
        let frame = PlanDirectories::of(server)?.ask(&plan, Query::Chunk { index: index.clone(), offset });
        let slots = server.extension::<ChunkSlots>()?.reads.clone();
        let read = async move { Ok(frame.try_collect::<Vec<_>>().await?.concat()) };
        Ok(Reading::of(answer::later(in_slot(slots, read))))
    }
}

/// It works in a task, so that the slot becomes free also if the client interrupts its read and never returns.
async fn in_slot<T: Send + 'static>(
    slots: Arc<Semaphore>,
    work: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    let task = REQUEST.spawn(async move {
        let _slot = slots.acquire().await;
        work.await
    });
    task.await.map_err(Refusal::fault)?
}

/// The process that answers has the caller's rights.
async fn ask(open: OpenContext, action: Action) -> Result<String, Refusal> {
    let slots = open.server.extension::<ChunkSlots>()?.lookups.clone();
    let starting = || Refusal::again("this node is still starting; try again");
    let requests = open.server.plan_requests().ok_or_else(starting)?.clone();
    let (reply, pending) = oneshot::channel();
    let request = PlanRequest { plan: PlanId(open.object), user: open.caller.user.clone(), action, reply };
    let lookup = async move {
        requests.try_send(request).map_err(|_| too_many())?;
        pending.await.map_err(|_| too_many())?.map_err(Refusal::fault)
    };
    in_slot(slots, lookup).await
}

impl Handle for ChunksHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, reading) = (self.open.clone(), self.reading.clone());
        Completion::Later(Box::pin(async move { open.record_error(reading.lock().await.read(count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        Completion::Now(self.open.record_error(self.accept(&data).map(|()| data.len())))
    }
}
