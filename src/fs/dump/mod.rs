//! `/dump`: the files inside snapshots and backups.
//!
//! A disk is hostile input, so only a *reader* parses it: a sandboxed VM without a network, for one user and one
//! version. It runs on the node that serves this file, and gets its disks' chunks from wherever those are.

mod backups;
mod changes;
mod command;
mod copy;
mod disk;
mod nbd;
mod own_files;
mod reader;
mod registry;
mod request;
mod supply;
mod version;

pub(crate) use registry::{Readers, open_readers};
pub(crate) use request::USAGE;
pub(crate) use supply::Supplies;

use crate::core::answer::{self, Answer, Reading};
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_state::Node;
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::Refusal;
use bytes::Bytes;
use request::Request;
use std::sync::{Arc, OnceLock};
use supply::Supplier;
use tokio::sync::Mutex;

struct DumpHandle {
    open: OpenContext,
    can_read: bool,
    reading: Arc<Mutex<Reading>>,
    /// After `supply=`, all writes are its replies.
    supplier: OnceLock<Supplier>,
}

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let can_start_readers = |node: &Node| node.offers.adapters.iter().any(|adapter| adapter == "vm");
    let nodes = &request.state.nodes;
    // A witness always chooses the same node, so that a client's requests meet there.
    if mode.write
        && !nodes.get(request.server.node()).is_some_and(can_start_readers)
        && let Some(other) = nodes.iter().find(|node| node.is_live() && can_start_readers(node))
    {
        let misrouted = || "this node cannot start a reader now; try again".to_owned();
        return forward::open_at(request, other, "dump".to_owned(), mode, None, misrouted);
    }
    let reading = Arc::new(Mutex::new(Reading::of_text(USAGE)));
    Ok(Arc::new(DumpHandle { open: OpenContext::of(request), can_read: mode.read, reading, supplier: OnceLock::new() }))
}

impl DumpHandle {
    fn accept(&self, data: &[u8]) -> Result<(), Refusal> {
        if let Some(supplier) = self.supplier.get() {
            return supplier.receive(data);
        }
        let request = Request::parse(data)?;
        if !self.can_read {
            return Err(Refusal::invalid("invalid write: open it for reading too, or use 'blixard cp'"));
        }
        let mut reading = self.reading.try_lock().map_err(|_| Refusal::busy("busy: a read is under way"))?;
        *reading = Reading::of(self.answer(request)?);
        Ok(())
    }

    fn answer(&self, request: Request) -> Result<Answer, Refusal> {
        let open = self.open.clone();
        Ok(match request {
            Request::Snapshots(subject) => {
                answer::later(async move { Ok(lines(&version::snapshots(&open, &subject)?)) })
            }
            Request::Backups { subject, may_be_partial } => {
                answer::later(async move { Ok(lines(&backups::list(&open, &subject, may_be_partial).await?)) })
            }
            Request::Resolve(name) => answer::later(async move { Ok(lines(&[version::resolve(&open, &name).await?])) }),
            Request::Copy(copy) => answer::later(copy::run(open, copy)),
            Request::Command { version, arguments } => command::run(open, version, arguments),
            Request::Changes { from, to, path } => changes::between(&open, from, to, path),
            Request::Supply { key, layout } => {
                let (supplier, requests) = open.server.extension::<Supplies>()?.add(&open.caller.user, key, layout);
                self.supplier.get_or_init(|| supplier);
                requests
            }
        })
    }
}

fn lines(versions: &[impl serde::Serialize]) -> String {
    versions.iter().map(|version| format!("{}\n", serde_json::json!(version))).collect()
}

impl Handle for DumpHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, reading) = (self.open.clone(), self.reading.clone());
        Completion::Later(Box::pin(async move { open.record_error(reading.lock().await.read(count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        Completion::Now(self.open.record_error(self.accept(&data).map(|()| data.len())))
    }

    fn is_confidential(&self) -> bool {
        true
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        Completion::Now(Request::parse(&line.text).map(drop))
    }

    fn takes_data(&self) -> bool {
        self.supplier.get().is_some()
    }
}
